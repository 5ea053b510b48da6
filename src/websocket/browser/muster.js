// The client of muster-router's WebSocket layer, for browsers, Node.js and Bun. It speaks the default JSON format and
// has no dependencies. The types below describe its calls. The server's handler must `reply` to each request.
//
//   const chat = connect('/socket', { onState })
//   const room = chat.join('room:lobby', { onMessage, onPresence })
//   await room.send({ say: 'hi' })

/**
 * @typedef {object} ConnectOptions
 * @property {(state: State, close?: Close) => void} [onState] The state was 'connecting', and is now 'connected',
 *   'reconnecting' or, for good, 'closed'. The last two come with `close`. Each failed attempt repeats 'reconnecting'.
 *   Browsers hide the status of a refused handshake, so a 401 has the code 1006, like a server that is down.
 * @property {(missed: number, group: string | null) => void} [onGap] Broadcasts are missing, or may be if `missed` is 0,
 *   in a group that only the server has joined, or in any if `group` is null. After a reconnect it is called once, when
 *   the handler takes requests and all rooms are joined again. If that takes more than 10 s, it is called at that time too.
 * @property {(frame: Record<string, unknown>) => void} [onUnhandled] A JSON object that is for no joined room, such as
 *   the error of a `notify`.
 * @property {() => string | Promise<string>} [refresh] Returns a new token. If the server says that the login expires, it
 *   is called after half of that time, and the connection goes on. Without it, the connection is opened again at the expiry.
 * @property {(failure: Failure) => void} [onError] An attempt to refresh the login has failed. After a refusal, the next
 *   follows in half of the time that is left.
 * @property {PerAttempt<string | string[]>} [protocols] The subprotocols to offer. The server must choose one.
 * @property {number} [maxMessageBytes] The server's `max_message_bytes`, by default 64 KiB. A larger message fails here,
 *   because the server would close the connection for good.
 */

/**
 * @typedef {object} Connection
 * @property {State} state The current state.
 * @property {<Data = unknown, Meta = unknown>(name: string, options?: RoomOptions<Data, Meta>) => Room<Meta>} join
 *   Returns a room, which is joined again after each reconnect and resumes where it was. Throws if the connection is
 *   closed. Several calls with one name share one membership, and each has its own callbacks, position and `leave`. A
 *   later one starts with the presence list and the history messages that the room has received, up to the last 64 KiB.
 *   It gets the reset 'lost' first if its `position` is not among them, and 'trimmed' if they lack the beginning.
 * @property {<Answer = unknown>(name: string, data: unknown) => Promise<Answer>} send Like a room's `send`, for a room that
 *   need not be joined, such as another user's inbox.
 * @property {() => void} close Closes the connection. Unconfirmed messages reject.
 */

/**
 * @template [Data=unknown] The payload of the room's messages, which is not checked.
 * @template [Meta=unknown] The payload of its presence entries, which is not checked either.
 * @typedef {object} RoomOptions
 * @property {string | undefined} [position] An earlier `room.position` to resume from.
 * @property {'beginning'} [start] Without a position, asks for the room's history from its first message, if the handler
 *   uses `Request::start`. The reset 'trimmed' comes first if that message is gone.
 * @property {PerAttempt<Params>} [params] The parameters of each join. If several calls share the room, the last that
 *   has any gives those of its further joins.
 * @property {(data: unknown) => void} [onJoin] The server has confirmed a join, the first or a later one, with the data of
 *   its reply. A later call of `join` gets that of the room's last join.
 * @property {(failure: Failure) => void} [onError] An attempt to join has failed. If it is not repeated, `onEnd` follows.
 * @property {(data: Data, frame: MessageFrame) => void} [onMessage] A history's next message (`frame.type` is
 *   'history'), or a broadcast ('message'). `data` is a JSON value, a string or a Uint8Array, as the server has encoded
 *   it. Bytes that the server has marked as binary are always a Uint8Array.
 * @property {(missed: number) => void} [onGap] Broadcasts are missing, or may be if `missed` is 0, as after each
 *   reconnect. Reload what they keep up to date. Reconnects lose no history messages.
 * @property {(cause: ResetCause) => void} [onReset] 'trimmed': some history messages are skipped here, so show that.
 *   'lost': clear the display. The room then starts again as if it were joined without a position.
 * @property {(entries: PresenceEntry<Meta>[]) => void} [onPresence] The whole list. A user has one entry for each
 *   connection.
 * @property {(count: Count) => void} [onCount] The numbers of users and of their connections, if the server sends only
 *   those.
 * @property {(cause: EndCause, reason: string) => void} [onEnd] The room is not joined again: the server has 'removed'
 *   the client or 'refused' the join, or the connection is 'closed'.
 */

/**
 * @template [Meta=unknown]
 * @typedef {object} Room
 * @property {string | undefined} position The position of the last history message that this room has received.
 * @property {PresenceEntry<Meta>[]} presence The current list.
 * @property {<Answer = unknown>(data: unknown) => Promise<Answer>} send Sends a JSON value, or the bytes of a Blob, an
 *   ArrayBuffer or a view of one, which count as their base64. It resolves with the data of the server's reply, which is
 *   not checked. A room's messages go out in order, one at a time. For up to a minute after this call, each is repeated
 *   under its key after a reconnect, or if the server says so. The promise rejects with a `SendError`.
 * @property {(data: unknown) => boolean} notify Sends a value such as "typing" at once, without a key, a confirmation or
 *   a repeat. Returns false if it is dropped, because the room is not joined right now or the socket is full. It
 *   takes bytes too, but no Blob, which cannot be read at once.
 * @property {() => void} leave Ends the room's callbacks at once. The last to call it leaves the room on the server,
 *   after the earlier messages.
 */

/**
 * A value, or a function that returns it for each attempt, such as with a fresh token. The function has 10 s.
 * @template T
 * @typedef {T | (() => T | Promise<T>)} PerAttempt
 */

/**
 * @typedef {object} Failure
 * @property {string} message The server's text, or the error of the page's function.
 * @property {string | undefined} code The server's code, such as 'unavailable' or that of the handler's `Refusal`.
 * @property {Outcome} outcome
 * @property {boolean} willRetry True if the attempt is repeated after a back-off.
 */

/** @typedef {'unsent' | 'refused' | 'unknown'} Outcome Only with 'unknown' may a request have taken effect. */
/** @typedef {object | string | number | boolean | null | undefined} Params Any JSON value. */
/** @typedef {'connecting' | 'connected' | 'reconnecting' | 'closed'} State */
/** @typedef {{ code: number, reason: string }} Close */
/** @typedef {'trimmed' | 'lost'} ResetCause */
/** @typedef {'removed' | 'refused' | 'closed'} EndCause */
/** @typedef {{ keys: number, entries: number }} Count */

/**
 * @template [Meta=unknown]
 * @typedef {{ id: string, key: string, data: Meta }} PresenceEntry
 */

/** @typedef {{ data?: unknown, text?: string, base64?: string }} Payload */
/** @typedef {{ type: 'message', room: string, headers?: Record<string, string> } & Payload} BroadcastFrame */
/** @typedef {{ type: 'history', room: string, position: string, headers?: Record<string, string>, former?: string } & Payload} HistoryFrame */
/** @typedef {BroadcastFrame | HistoryFrame} MessageFrame */

/**
 * The frames of the JSON format that concern a room.
 * @typedef {MessageFrame
 *   | { type: 'gap', room: string | null, missed: number }
 *   | { type: 'following', room: string, position: string }
 *   | { type: 'reset', room: string, position: string, cause: ResetCause }
 *   | { type: 'presence', room: string, entries: ({ id: string, key: string } & Payload)[] }
 *   | { type: 'presence_diff', room: string, joined: ({ id: string, key: string } & Payload)[], left: string[] }
 *   | { type: 'presence_count', room: string, keys: number, entries: number }
 *   | { type: 'removed', room: string | null }} RoomFrame
 */

/** @typedef {{ type: 'error', key: string | null, error: string, retry: boolean, code?: string, outcome: Outcome }} ErrorFrame */
/** @typedef {{ type: 'ok', key: string, data?: unknown } | ErrorFrame} ReplyFrame */
/** @typedef {{ type: 'heartbeat', interval: number, expires_in?: number, closing?: boolean }} HeartbeatFrame */
/** @typedef {HeartbeatFrame | { type: 'large', bytes: number } | ({ type: 'closing' } & Close)} ConnectionFrame */

/** Half of a history's `idempotency_window`, which leaves the last repeat a minute to be stored. */
const SEND_TIMEOUT_MS = 60_000
/** The time from the start of an attempt to the server's first heartbeat. */
const CONNECT_TIMEOUT_MS = 10_000
/** The time for the page's function that returns a join's parameters or a new token. */
const FUNCTION_TIMEOUT_MS = 10_000
/** A connection that has lasted this long resets the back-off. A failing handler accepts each one, and closes it. */
const STABLE_MS = 10_000
/** The longest time for which a room that cannot be joined again delays the connection's `onGap`. */
const GAP_DELAY_MS = 10_000
const FIRST_BACKOFF_MS = 500
const MAX_BACKOFF_MS = 10_000
const TICK_MS = 1000
const MIN_SILENT_INTERVALS = 2
const MAX_SILENT_INTERVALS = 16
/** A frame that the server has announced gets another interval for this many of its bytes. */
const BYTES_PER_INTERVAL = 16 << 10
/** The limit of all unconfirmed messages together. One message alone may be larger. */
const MAX_BUFFERED_BYTES = 1 << 20
/** The limit of the frames that one room keeps for later listeners, in characters. */
const MAX_BACKLOG_LENGTH = 64 << 10

/** The error of a message that was not confirmed. */
export class SendError extends Error {
  /** @override */
  name = 'SendError'

  /**
   * @param {Outcome} outcome
   * @param {string} reason
   * @param {string} [code]
   */
  constructor(outcome, reason, code) {
    super(outcome === 'unknown' ? `${reason}; the message's outcome is unknown` : reason)
    this.outcome = outcome
    /** The code of the server's last error for this message, such as that of the handler's `Refusal`. */
    this.code = code
  }
}

/**
 * Opens a connection, and opens it again until `close`, or until the server closes it for good. It reconnects at once when
 * the browser goes online, and is disconnected while the page is in the back/forward cache.
 *
 * It uses the global `WebSocket`. Before Node.js 22, set that to the class of the package `ws`.
 *
 * @param {PerAttempt<string | URL>} url It may be relative to the page's base URL.
 * @param {ConnectOptions} [options]
 * @returns {Connection}
 */
export function connect(url, options = {}) {
  const client = new Client(url, options)
  return {
    get state() { return client.state },
    join: (name, options = {}) => join(client, name, options),
    send: (name, data) => client.send(name, data),
    close: () => client.close({ code: 1000, reason: 'the page has closed the connection' }),
  }
}

/**
 * @template Data, Meta
 * @param {Client} client
 * @param {string} name
 * @param {RoomOptions<Data, Meta>} options
 * @returns {Room<Meta>}
 */
function join(client, name, options) {
  if (client.state === 'closed') throw new Error('the connection is closed')
  const channel = client.channel(name)
  const listener = new Listener(/** @type {RoomOptions} */ (options))
  const room = (channel.room ??= new Membership(options.position))
  if (options.params !== undefined) room.params = options.params
  room.add(listener)
  channel.advance()
  return {
    get position() { return listener.position },
    get presence() { return listener.hasEnded ? [] : /** @type {PresenceEntry<Meta>[]} */ (room.presence()) },
    async send(data) {
      if (listener.hasEnded) throw new SendError('unsent', room.failure ?? 'the page has left the room')
      return client.send(name, data)
    },
    notify: data => !listener.hasEnded && room.isJoined && client.notify(name, data),
    leave() {
      if (listener.hasEnded) return
      room.remove(listener)
      if (channel.room !== room || !room.hasEnded) return
      channel.room = null
      channel.advance()
    },
  }
}

/** Keeps a socket open, and passes its frames to the channels. */
class Client {
  /** @type {State} */
  state = 'connecting'
  /** @type {Map<string, Channel>} */
  channels = new Map()
  bufferedBytes = 0
  /**
   * Null during the back-off, and in the back/forward cache.
   * @type {Attempt | null}
   */
  attempt = null
  failures = 0
  /** The number of heartbeat intervals without a frame after which a socket counts as dead. */
  silentIntervals = MIN_SILENT_INTERVALS
  hasUntoldGap = false

  /** @type {Record<string, (event: Event & { persisted?: boolean }) => void>} */
  pageListeners = {
    // The socket of the earlier network is probably dead, and would take two intervals to show it.
    online: () => this.reconnectNow('the network has changed'),
    // A frozen page still answers pings, so the server would keep it in its rooms.
    pagehide: ({ persisted }) => {
      if (persisted) this.disconnect({ code: 1001, reason: 'the page is in the back/forward cache' })
    },
    pageshow: ({ persisted }) => {
      if (persisted) this.reconnectNow('the page was in the back/forward cache')
    },
  }

  /**
   * @param {PerAttempt<string | URL>} url
   * @param {ConnectOptions} options
   */
  constructor(url, options) {
    this.url = typeof url === 'function' ? url : socketUrl(url)
    this.options = options
    this.ticker = setInterval(() => this.tick(), TICK_MS)
    this.timer = setTimeout(() => this.open(), 0)
    for (const [type, listener] of Object.entries(this.pageListeners)) globalThis.addEventListener?.(type, listener)
  }

  async open() {
    const attempt = new Attempt(this.options)
    this.attempt = attempt
    try {
      const { protocols = [] } = this.options
      const url = typeof this.url === 'function' ? socketUrl(await this.url()) : this.url
      const offered = typeof protocols === 'function' ? await protocols() : protocols
      if (this.attempt !== attempt) return
      attempt.socket = new WebSocket(url, offered)
    } catch (error) {
      report(error)
      if (this.attempt === attempt) this.reconnect({ code: 1006, reason: String(error) })
      return
    }
    attempt.socket.onmessage = ({ data }) => this.receive(attempt, data)
    attempt.socket.onclose = ({ code, reason }) => {
      if (attempt.isFinal(code)) this.close({ code, reason })
      else this.reconnect({ code, reason })
    }
    // It stays on a dropped socket, because `ws` ends the process at an error that has no listener.
    attempt.socket.onerror = event => {
      if (this.attempt !== attempt || this.state === 'connected') return
      // Outside browsers, the event names the cause of a failed handshake.
      this.reconnect({ code: 1006, reason: 'message' in event ? String(event.message) : '' })
    }
  }

  /** Compares times instead of setting a timer for each, because timers stand still while a laptop sleeps. */
  tick() {
    for (const channel of this.channels.values()) channel.advance()
    this.tellGap()
    const { attempt } = this
    if (!attempt) return
    attempt.login.advance()
    // It takes two ticks, because in a page that was frozen the first can come before the frames that have arrived.
    const wasSilent = attempt.isSilent
    attempt.isSilent = attempt.silence() > attempt.limitMs(this.silentIntervals)
    if (!wasSilent || !attempt.isSilent) return
    // A frame shows only once it is whole, and a server's own encoder may not announce a large one. The server sends a
    // history's message again after the rejoin, and it then needs more time.
    if (this.state === 'connected') this.silentIntervals = Math.min(2 * this.silentIntervals, MAX_SILENT_INTERVALS)
    this.reconnect({ code: 1006, reason: 'the server is silent' })
  }

  /** @param {Close} close */
  reconnect(close) {
    if (this.state === 'connected' && this.attempt && this.attempt.started() >= STABLE_MS) this.failures = 0
    this.disconnect(close, backoff(this.failures++))
  }

  /** @param {string} reason */
  reconnectNow(reason) {
    this.failures = 0
    this.disconnect({ code: 1006, reason }, 0)
  }

  /**
   * @param {Close} close
   * @param {number} [delayMs] The time until the next attempt. Without it, none follows.
   */
  disconnect(close, delayMs) {
    const hadAttempt = this.attempt !== null
    if (this.state === 'connected') this.hasUntoldGap = true
    this.dropSocket()
    clearTimeout(this.timer)
    if (delayMs !== undefined) this.timer = setTimeout(() => this.open(), delayMs)
    if (hadAttempt) this.setState('reconnecting', close)
  }

  /** @param {Close} close */
  close(close) {
    if (this.state === 'closed') return
    this.state = 'closed'
    this.dropSocket()
    clearInterval(this.ticker)
    clearTimeout(this.timer)
    for (const [type, listener] of Object.entries(this.pageListeners)) globalThis.removeEventListener?.(type, listener)
    const reason = close.reason || `the connection was closed with code ${close.code}`
    for (const channel of this.channels.values()) channel.close(close.code === 1008 ? 'removed' : 'closed', reason)
    call(this.options.onState, 'closed', close)
  }

  /** Does not wait for the close event, which on a dead network can take minutes. */
  dropSocket() {
    const socket = this.attempt?.socket
    this.attempt?.login.end()
    this.attempt = null
    if (socket) {
      socket.onmessage = null
      socket.onclose = null
      socket.close(1000)
    }
    for (const channel of this.channels.values()) channel.handleDisconnect()
  }

  /**
   * @param {State} state
   * @param {Close} [close]
   */
  setState(state, close) {
    this.state = state
    for (const channel of this.channels.values()) channel.advance()
    call(this.options.onState, state, close)
  }

  /**
   * @param {Attempt} attempt
   * @param {unknown} text
   */
  receive(attempt, text) {
    attempt.endSilence()
    if (attempt.sinceLateFrame() > attempt.limitMs(this.silentIntervals)) this.silentIntervals = MIN_SILENT_INTERVALS
    if (typeof text !== 'string') return
    const frame = parse(text)
    if (!frame) return
    if (frame.type === 'heartbeat') {
      // The server begins each connection with one.
      attempt.handleHeartbeat(frame)
      if (this.state !== 'connected') this.setState('connected')
    } else if (frame.type === 'large') {
      attempt.announcedBytes = frame.bytes
    } else if (frame.type === 'closing') {
      this.close({ code: frame.code, reason: frame.reason })
    } else if (frame.type === 'ok' || frame.type === 'error') {
      attempt.hasReply = true
      const channel = [...this.channels.values()].find(({ request }) => request && request.key === frame.key)
      if (channel) channel.handleReply(frame)
      else if (frame.key && frame.key === attempt.login.key) attempt.login.handleReply(frame)
      else if (!frame.key || frame.key !== attempt.pingKey) call(this.options.onUnhandled, frame)
    } else {
      this.handleEvent(frame, text)
    }
    this.tellGap()
  }

  /**
   * @param {RoomFrame} frame
   * @param {string} text
   */
  handleEvent(frame, text) {
    if (frame.type === 'removed' && frame.room === null) {
      // The close frame that follows may never arrive.
      this.close({ code: 1008, reason: 'the server has removed the client' })
    } else if (frame.type === 'gap' && frame.room === null) {
      for (const channel of this.channels.values()) channel.handleEvent(frame, text)
      call(this.options.onGap, frame.missed, null)
    } else {
      const channel = frame.room === null ? undefined : this.channels.get(frame.room)
      // The server may keep the client in a room that the page is leaving.
      const isHeard = channel?.entered && !channel.entered.hasEnded
      if (channel?.entered) channel.handleEvent(frame, text)
      else call(this.options.onUnhandled, frame)
      if (frame.type === 'gap' && !isHeard) call(this.options.onGap, frame.missed, frame.room)
    }
  }

  /**
   * Tells of a reconnect's gap. It waits for the rooms, and for a reply, which follows the handler's own joins. Otherwise
   * the page would reload before the last broadcast that it misses.
   */
  tellGap() {
    const { attempt } = this
    if (!this.options.onGap || !this.hasUntoldGap || this.state !== 'connected' || !attempt) return
    const isJoining = [...this.channels.values()].some(({ room }) => room && !room.isJoined)
    if (!isJoining) attempt.askForReply()
    const isEarly = isJoining || !attempt.hasReply
    if (isEarly && (attempt.hasToldGap || attempt.started() < GAP_DELAY_MS)) return
    attempt.hasToldGap = true
    this.hasUntoldGap = isEarly
    call(this.options.onGap, 0, null)
  }

  /** @param {string} name */
  channel(name) {
    if (typeof name !== 'string') throw new TypeError(`a room's name must be a string, not ${typeof name}`)
    const channel = this.channels.get(name) ?? new Channel(this, name)
    this.channels.set(name, channel)
    return channel
  }

  /**
   * @template Answer
   * @param {string} name
   * @param {unknown} data
   * @returns {Promise<Answer>}
   */
  async send(name, data) {
    if (this.state === 'closed') throw new SendError('unsent', 'the connection is closed')
    const key = randomKey()
    const { text, bytes } = encodeSend({ type: 'send', room: name, key }, data, this.options)
    if (this.bufferedBytes > 0 && this.bufferedBytes + bytes > MAX_BUFFERED_BYTES) {
      throw new SendError('unsent', `${this.bufferedBytes} bytes of earlier messages are still unconfirmed`)
    }
    const answer = new Promise((resolve, reject) => {
      const message = new Message(key, bytes, resolve, reject)
      // A Blob keeps its place in the queue while it is read. Its channel may have gone by the end of that.
      if (typeof text === 'string') message.text = text
      else message.read(text).then(() => this.channels.get(name)?.advance())
      this.channel(name).enqueue(message)
    })
    return /** @type {Promise<Answer>} */ (answer)
  }

  /**
   * @param {string} name
   * @param {unknown} data
   */
  notify(name, data) {
    if (isBlob(data)) throw new SendError('unsent', 'a Blob cannot be sent at once, so pass its ArrayBuffer')
    const text = /** @type {string} */ (encodeSend({ type: 'send', room: name }, data, this.options).text)
    const socket = this.attempt?.socket
    if (!socket || socket.bufferedAmount > MAX_BUFFERED_BYTES) return false
    socket.send(text)
    return true
  }
}

/** An attempt to connect, which lasts as long as its socket. */
class Attempt {
  /** @type {WebSocket | null} */
  socket = null
  /** The time between the server's heartbeats, or 0 before the first. */
  intervalMs = 0
  started = stopwatch()
  silence = stopwatch()
  /** The time since the start, or since the last frame that would have missed the shortest limit. */
  sinceLateFrame = stopwatch()
  isSilent = false
  /** The size of the next frame, if the server has announced it. */
  announcedBytes = 0
  /** True if the server says in a frame when a close is final. */
  announcesClose = false
  hasReply = false
  /** @type {string | undefined} */
  pingKey
  hasToldGap = false

  /** @param {ConnectOptions} options */
  constructor(options) {
    this.login = new Login(options, text => this.socket?.send(text))
  }

  /** @param {number} intervals */
  limitMs(intervals) {
    return (intervals + this.announcedBytes / BYTES_PER_INTERVAL) * this.intervalMs || CONNECT_TIMEOUT_MS
  }

  /**
   * True if a close that no frame has announced forbids a reconnect. A gateway can turn any end into 1000 or 1002.
   * @param {number} code
   */
  isFinal(code) {
    if (this.announcesClose) return false
    // No server's own close with one of these two comes before its first heartbeat.
    if (code === 1000 || code === 1002) return this.intervalMs > 0
    return [1003, 1007, 1008, 1009].includes(code) || (code >= 4000 && code <= 4999)
  }

  /** @param {HeartbeatFrame} heartbeat */
  handleHeartbeat(heartbeat) {
    this.intervalMs = heartbeat.interval
    this.announcesClose = heartbeat.closing === true
    this.login.handleHeartbeat(heartbeat)
  }

  askForReply() {
    if (this.hasReply || this.pingKey) return
    this.pingKey = randomKey()
    this.socket?.send(JSON.stringify({ type: 'ping', key: this.pingKey }))
  }

  endSilence() {
    if (this.silence() > this.limitMs(MIN_SILENT_INTERVALS)) this.sinceLateFrame = stopwatch()
    this.silence = stopwatch()
    this.isSilent = false
    this.announcedBytes = 0
  }
}

/** Refreshes the login of one socket before it expires. */
class Login {
  /**
   * The time until the expiry, or null if there is none.
   * @type {(() => number) | null}
   */
  remaining = null
  /** The most time that has remained since the last answer. A refresh is due at half of it. */
  lifetimeMs = 0
  /**
   * The key of the refresh that is under way.
   * @type {string | null}
   */
  key = null
  isBackingOff = () => false
  failures = 0

  /**
   * @param {ConnectOptions} options
   * @param {(text: string) => void} send
   */
  constructor(options, send) {
    this.options = options
    this.send = send
  }

  /** @param {HeartbeatFrame} heartbeat */
  handleHeartbeat({ expires_in }) {
    const age = stopwatch()
    this.remaining = expires_in === undefined ? null : () => expires_in - age()
    this.lifetimeMs = expires_in === undefined ? 0 : Math.max(this.lifetimeMs, expires_in)
    // A hidden page may get only one tick a minute.
    this.advance()
  }

  async advance() {
    const { refresh } = this.options
    if (!refresh || !this.remaining || this.key || this.isBackingOff()) return
    if (this.remaining() > this.lifetimeMs / 2) return
    const key = randomKey()
    this.key = key
    try {
      const token = await ask(refresh)
      if (this.key === key) this.send(encode({ type: 'refresh', key, token }, this.options).text)
    } catch (error) {
      if (this.key === key) this.handleReply(unsent(key, error))
    }
  }

  /** @param {ReplyFrame} reply */
  handleReply(reply) {
    const failure = reply.type === 'error' ? failureOf(reply) : null
    this.key = null
    if (failure?.willRetry) {
      const delayMs = backoff(this.failures++)
      const age = stopwatch()
      this.isBackingOff = () => age() < delayMs
    } else {
      this.failures = 0
      this.lifetimeMs = this.remaining?.() ?? 0
    }
    if (failure) call(this.options.onError, failure)
  }

  end() {
    this.key = null
  }
}

/** A message that the server has not confirmed yet. */
class Message {
  /** @type {Membership | null} */
  room = null
  /**
   * Null while its Blob is read.
   * @type {string | null}
   */
  text = null
  /** @type {string | null} */
  readError = null
  age = stopwatch()
  /** The number of attempts that may have taken effect. */
  attemptsInDoubt = 0
  /**
   * The server's last error.
   * @type {Failure | null}
   */
  failure = null

  /**
   * @param {string} key
   * @param {number} bytes
   * @param {(data: unknown) => void} resolve
   * @param {(error: SendError) => void} reject
   */
  constructor(key, bytes, resolve, reject) {
    this.key = key
    this.bytes = bytes
    this.resolve = resolve
    this.reject = reject
  }

  /** @param {() => Promise<string>} read */
  async read(read) {
    try {
      this.text = await read()
    } catch (error) {
      this.readError = `the Blob cannot be read: ${error}`
    }
  }

  /** @param {Failure} failure */
  handleFailure(failure) {
    this.failure = failure
    if (failure.outcome !== 'unknown') this.attemptsInDoubt -= 1
  }

  /** @param {string} reason */
  giveUp(reason) {
    // The refusal of a repeat says nothing about the earlier attempts.
    const outcome = this.attemptsInDoubt > 0 ? 'unknown' : (this.failure?.outcome ?? 'unsent')
    this.reject(new SendError(outcome, reason, this.failure?.code))
  }
}

/**
 * Makes the requests for one room's name, one at a time. With two in flight, the second could succeed while the first
 * has to be repeated, and the events before a leave could not be told from those after the next join.
 */
class Channel {
  /**
   * The room that the page has joined and not left.
   * @type {Membership | null}
   */
  room = null
  /**
   * The room whose join was sent on this socket, until its leave is answered. It gets the server's events.
   * @type {Membership | null}
   */
  entered = null
  /**
   * The unconfirmed messages, oldest first.
   * @type {Message[]}
   */
  messages = []
  /**
   * The request that waits for its reply.
   * @type {{ type: 'join' | 'leave' | 'send', key: string, room?: string, position?: string, start?: string } | null}
   */
  request = null
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  retryTimer
  failures = 0

  /**
   * @param {Client} client
   * @param {string} name
   */
  constructor(client, name) {
    this.client = client
    this.name = name
  }

  /** @param {Message} message */
  enqueue(message) {
    message.room = this.room
    this.messages.push(message)
    this.client.bufferedBytes += message.bytes
    this.advance()
  }

  /** Sends the next request, if there is one and its turn has come. */
  advance() {
    this.rejectHopeless()
    if (this.request || this.retryTimer) return
    const [message] = this.messages
    // A message needs the room in which it was sent, even if the page has left that since.
    const room = message?.room ?? this.room
    if (!message && !room && !this.entered) {
      this.client.channels.delete(this.name)
    } else if (this.client.state !== 'connected') {
      return
    } else if (this.entered && this.entered !== room) {
      this.transmit({ type: 'leave', room: this.name, key: randomKey() })
    } else if (room && !room.isJoined) {
      this.entered = room
      room.beginJoin()
      this.transmitJoin(room)
    } else if (message?.text) {
      message.attemptsInDoubt += 1
      this.transmit({ type: 'send', key: message.key }, message.text)
    }
  }

  /** @param {Membership} room */
  async transmitJoin({ position, start, params }) {
    /** @type {Channel['request']} */
    const request = { type: 'join', room: this.name, key: randomKey(), position, start }
    if (params === undefined) return this.transmit(request)
    this.request = request
    try {
      const { text } = await ask(params).then(params => encode({ ...request, params }, this.client.options))
      if (this.request === request) this.transmit(request, text)
    } catch (error) {
      if (this.request === request) this.handleReply(unsent(request.key, error))
    }
  }

  /** @param {NonNullable<Channel['request']>} request */
  transmit(request, text = JSON.stringify(request)) {
    this.request = request
    this.client.attempt?.socket?.send(text)
  }

  rejectHopeless() {
    while (this.messages.length > 0) {
      const { key, age, room, readError, bytes } = this.messages[0]
      const isInFlight = this.request?.key === key
      // On a slow link, the reply follows the message's way up and its own copy's way down. It is not repeated so late.
      const intervals = isInFlight ? 2 * Math.floor(bytes / BYTES_PER_INTERVAL) : 0
      if (age() >= SEND_TIMEOUT_MS + intervals * (this.client.attempt?.intervalMs ?? 0)) {
        if (isInFlight) this.request = null
        this.takeFirst().giveUp('the server has not confirmed the message within a minute')
      } else if (room?.failure && !isInFlight) {
        this.takeFirst().giveUp(room.failure)
      } else if (readError) {
        this.takeFirst().giveUp(readError)
      } else {
        return
      }
    }
  }

  takeFirst() {
    const message = /** @type {Message} */ (this.messages.shift())
    this.client.bufferedBytes -= message.bytes
    return message
  }

  /** @param {ReplyFrame} reply */
  handleReply(reply) {
    const type = this.request?.type
    this.request = null
    if (reply.type === 'ok') this.handleSuccess(type, reply.data)
    else this.handleError(type, reply)
    this.advance()
  }

  /**
   * @param {string | undefined} type
   * @param {unknown} data
   */
  handleSuccess(type, data) {
    this.failures = 0
    if (type === 'leave') this.entered = null
    else if (type === 'join') this.entered?.confirmJoin(data)
    else this.takeFirst().resolve(data)
  }

  /**
   * @param {string | undefined} type
   * @param {ErrorFrame} error
   */
  handleError(type, error) {
    const { entered } = this
    const failure = failureOf(error)
    // A message that may have been stored is repeated only if the server knows that to be safe.
    const willRetry = type === 'send' ? error.retry : failure.willRetry
    if (willRetry) this.backOff()
    else this.failures = 0
    if (type === 'send') {
      this.messages[0].handleFailure(failure)
      if (!willRetry) this.takeFirst().giveUp(error.error)
    } else if (type === 'join') {
      // First, so that a callback that joins again gets a new room.
      if (!willRetry && this.room === entered) this.room = null
      entered?.handleFailure(failure)
    } else if (!willRetry) {
      this.entered = null
    }
  }

  backOff() {
    this.retryTimer = setTimeout(() => {
      this.retryTimer = undefined
      this.advance()
    }, backoff(this.failures++))
  }

  /**
   * @param {RoomFrame} frame
   * @param {string} text
   */
  handleEvent(frame, text) {
    if (frame.type === 'removed') this.fail(this.entered, 'removed', 'the server has removed the client from the room')
    else this.entered?.handleEvent(frame, text)
    this.advance()
  }

  handleDisconnect() {
    clearTimeout(this.retryTimer)
    this.retryTimer = undefined
    this.request = null
    this.entered?.interrupt()
    this.entered = null
  }

  /**
   * @param {Membership | null} room
   * @param {EndCause} cause
   * @param {string} reason
   */
  fail(room, cause, reason) {
    if (this.room === room) this.room = null
    room?.fail(cause, reason)
  }

  /**
   * @param {EndCause} cause
   * @param {string} reason
   */
  close(cause, reason) {
    while (this.messages.length > 0) this.takeFirst().giveUp(reason)
    this.fail(this.room, cause, reason)
  }
}

/** A room from its first `join` to its last `leave`: its position, its presence list and its listeners. */
class Membership {
  /** @type {Set<Listener>} */
  listeners = new Set()
  /**
   * The listeners that have not yet been told the room's state.
   * @type {Set<Listener>}
   */
  newcomers = new Set()
  /**
   * Null until the server sends a list.
   * @type {Map<string, PresenceEntry> | null}
   */
  entries = null
  /** @type {Count | null} */
  count = null
  /** @type {RoomOptions['params']} */
  params
  /**
   * What the latest join has asked for in place of a position.
   * @type {RoomOptions['start']}
   */
  start
  /** True if a join has left the first message to the server's choice. */
  mayLackBeginning = false
  /**
   * The data of the reply to the last join.
   * @type {unknown}
   */
  answer
  isJoined = false
  /** True from the `following` of the latest join. Earlier history events belong to the join that it replaces. */
  isFollowing = false
  /** True if the history was lost after the latest join was sent, so that another must follow. */
  isLost = false
  hasEnded = false
  /**
   * The reason why the room must not be joined again.
   * @type {string | null}
   */
  failure = null

  /** @param {string | undefined} position */
  constructor(position) {
    this.position = position ?? undefined
    this.backlog = new Backlog(this.position)
  }

  presence() {
    return [...(this.entries?.values() ?? [])]
  }

  /** @param {Listener} listener */
  add(listener) {
    this.newcomers.add(listener)
    // Not at once, because the callbacks may use the room that `join` has yet to return.
    Promise.resolve().then(() => this.admitNewcomers())
  }

  /** @param {Listener} listener */
  remove(listener) {
    listener.hasEnded = true
    this.listeners.delete(listener)
    this.newcomers.delete(listener)
    if (this.listeners.size + this.newcomers.size === 0) this.hasEnded = true
  }

  /** Runs before each change too, so that a newcomer is told each event once. */
  admitNewcomers() {
    for (const listener of this.newcomers) {
      this.newcomers.delete(listener)
      this.listeners.add(listener)
      // If the backlog has a start, its replay tells of the missing messages.
      const missesBeginning = this.mayLackBeginning && this.backlog.start === undefined && listener.needsBeginning()
      if (missesBeginning) listener.reset('trimmed', undefined)
      this.backlog.replay(listener)
      if (this.entries) call(listener.callbacks.onPresence, this.presence())
      if (this.count) call(listener.callbacks.onCount, { ...this.count })
      if (this.isJoined) listener.confirmJoin(this.answer)
    }
  }

  beginJoin() {
    this.isFollowing = false
    this.isLost = false
    const isFirst = this.position === undefined
    const needsBeginning = [...this.listeners, ...this.newcomers].some(listener => listener.needsBeginning())
    this.start = isFirst && needsBeginning ? 'beginning' : undefined
    if (isFirst) this.mayLackBeginning = !needsBeginning
  }

  /** @param {unknown} answer */
  confirmJoin(answer) {
    if (this.isLost) return
    this.admitNewcomers()
    this.isJoined = true
    this.answer = answer
    for (const listener of this.listeners) listener.confirmJoin(answer)
  }

  /** @param {Failure} failure The failure of an attempt to join. */
  handleFailure(failure) {
    this.interrupt()
    for (const listener of [...this.listeners, ...this.newcomers]) call(listener.callbacks.onError, { ...failure })
    if (!failure.willRetry) this.fail('refused', failure.message)
  }

  interrupt() {
    this.isJoined = false
    for (const listener of this.listeners) listener.interrupt()
  }

  /**
   * @param {EndCause} cause
   * @param {string} reason
   */
  fail(cause, reason) {
    this.failure ??= reason || `the room has ended: ${cause}`
    this.hasEnded = true
    for (const listener of [...this.listeners, ...this.newcomers]) {
      const { onEnd } = listener.callbacks
      this.remove(listener)
      call(onEnd, cause, reason)
    }
  }

  /**
   * @param {RoomFrame} frame
   * @param {string} text
   */
  handleEvent(frame, text) {
    this.admitNewcomers()
    if (this.hasEnded) return
    switch (frame.type) {
      case 'message':
      case 'gap':
        for (const listener of this.listeners) listener.handleEvent(frame)
        return
      case 'following':
      case 'history':
      case 'reset':
        if (frame.type === 'following') this.isFollowing = true
        if (!this.isFollowing) return
        this.position = frame.position
        this.backlog.push(frame.position, text)
        if (frame.type === 'reset' && frame.cause === 'lost') this.startAgain()
        for (const listener of this.listeners) listener.handleEvent(frame)
        return
      case 'presence':
        this.entries = null
        this.count = null
        return this.changePresence(frame.entries, [])
      case 'presence_diff':
        return this.changePresence(frame.joined, frame.left)
      case 'presence_count':
        this.entries = null
        this.count = { keys: frame.keys, entries: frame.entries }
        for (const listener of this.listeners) call(listener.callbacks.onCount, { ...this.count })
    }
  }

  /** The page clears its display, and the server would repeat only the messages after the last that has survived. */
  startAgain() {
    this.position = undefined
    this.backlog = new Backlog(undefined)
    this.mayLackBeginning = false
    this.isFollowing = false
    this.isJoined = false
    this.isLost = true
  }

  /**
   * @param {({ id: string, key: string } & Payload)[]} joined
   * @param {string[]} left
   */
  changePresence(joined, left) {
    this.entries ??= new Map()
    for (const id of left) this.entries.delete(id)
    for (const entry of joined) this.entries.set(entry.id, { id: entry.id, key: entry.key, data: payload(entry) })
    for (const listener of this.listeners) call(listener.callbacks.onPresence, this.presence())
  }
}

/** A room's latest history frames, for later listeners. A second join would make the server repeat them for all. */
class Backlog {
  /**
   * They are kept as text, because a listener may change the data that it gets.
   * @type {{ position: string, text: string }[]}
   */
  frames = []
  length = 0

  /** @param {string | undefined} start The position before the first frame, unless that is the server's choice. */
  constructor(start) {
    this.start = start
  }

  /**
   * @param {string} position
   * @param {string} text
   */
  push(position, text) {
    this.frames.push({ position, text })
    this.length += text.length
    while (this.length > MAX_BACKLOG_LENGTH) {
      const [oldest] = this.frames.splice(0, 1)
      this.length -= oldest.text.length
      this.start = oldest.position
    }
  }

  /** @param {Listener} listener */
  replay(listener) {
    const positions = [this.start, ...this.frames.map(({ position }) => position)]
    const known = positions.indexOf(listener.position)
    if (known < 0) {
      // Positions cannot be compared, so the listener may have any of these messages already.
      if (listener.position !== undefined) listener.reset('lost', undefined)
      if (this.start !== undefined) listener.reset('trimmed', this.start)
    }
    for (const { text } of this.frames.slice(Math.max(known, 0))) listener.handleEvent(JSON.parse(text))
  }
}

/** The callbacks and the position of one call to `join`. */
class Listener {
  hasJoinedBefore = false
  hasUntoldGap = false
  hasEnded = false

  /** @param {RoomOptions} options */
  constructor(options) {
    this.options = options
    this.position = options.position ?? undefined
  }

  /** @returns {RoomOptions} */
  get callbacks() {
    return this.hasEnded ? {} : this.options
  }

  needsBeginning() {
    return this.options.start === 'beginning' && this.position === undefined
  }

  /** @param {unknown} answer */
  confirmJoin(answer) {
    const { hasUntoldGap } = this
    this.hasJoinedBefore = true
    this.hasUntoldGap = false
    call(this.callbacks.onJoin, answer)
    // Not at the disconnect, because the page would then reload before the last broadcast that it misses.
    if (hasUntoldGap) call(this.callbacks.onGap, 0)
  }

  interrupt() {
    this.hasUntoldGap = this.hasJoinedBefore
  }

  /** @param {RoomFrame} frame */
  handleEvent(frame) {
    if (this.hasEnded) return
    switch (frame.type) {
      case 'message':
        return call(this.options.onMessage, payload(frame), frame)
      case 'gap':
        return call(this.options.onGap, frame.missed)
      case 'following':
        this.position = frame.position
        return
      case 'history':
        this.position = frame.position
        return call(this.options.onMessage, payload(frame), frame)
      case 'reset':
        return this.reset(frame.cause, frame.cause === 'lost' ? undefined : frame.position)
    }
  }

  /**
   * @param {ResetCause} cause
   * @param {string | undefined} position
   */
  reset(cause, position) {
    this.position = position
    call(this.callbacks.onReset, cause)
  }
}

/**
 * @template {unknown[]} Values
 * @param {((...values: Values) => void) | undefined} callback
 * @param {Values} values
 */
function call(callback, ...values) {
  try {
    callback?.(...values)
  } catch (error) {
    report(error)
  }
}

/**
 * Returns a value, or the result of the page's function for it.
 * @template T
 * @param {PerAttempt<T>} source
 * @returns {Promise<T>}
 */
async function ask(source) {
  let timer
  try {
    return await new Promise((resolve, reject) => {
      timer = setTimeout(() => reject(new Error("the page's function has not returned in time")), FUNCTION_TIMEOUT_MS)
      Promise.resolve(typeof source === 'function' ? /** @type {() => T} */ (source)() : source).then(resolve, reject)
    })
  } finally {
    clearTimeout(timer)
  }
}

/**
 * Returns the reply that stands for a request which the page's function has prevented, or which is too large.
 * @param {string} key
 * @param {unknown} error
 * @returns {ErrorFrame}
 */
function unsent(key, error) {
  return { type: 'error', key, error: String(error), retry: !(error instanceof SendError), outcome: 'unsent' }
}

/**
 * `willRetry` is for a request that is always safe to repeat.
 * @param {ErrorFrame} frame
 * @returns {Failure}
 */
function failureOf({ error, code, retry, outcome }) {
  return { message: error, code, outcome, willRetry: retry || outcome === 'unknown' }
}

/**
 * Uses `reportError` only in a page, because in Bun it ends the process.
 * @param {unknown} error
 */
function report(error) {
  if ('document' in globalThis && 'reportError' in globalThis) reportError(error)
  else console.error(error)
}

/**
 * Returns null for a frame that is no JSON object, which the handler may send for its own purposes.
 * @param {string} text
 * @returns {RoomFrame | ReplyFrame | ConnectionFrame | null}
 */
function parse(text) {
  try {
    const frame = JSON.parse(text)
    return typeof frame === 'object' ? frame : null
  } catch {
    return null
  }
}

/**
 * @param {object} request
 * @param {ConnectOptions} options
 * @param {number} [moreBytes] The size of a payload that the request still lacks.
 */
function encode(request, { maxMessageBytes: max = 64 << 10 }, moreBytes = 0) {
  const text = JSON.stringify(request, refuseBytes)
  const bytes = new TextEncoder().encode(text).length + moreBytes
  if (bytes > max) throw new SendError('unsent', `the message has ${bytes} bytes, but the limit is ${max}`)
  return { text, bytes }
}

/**
 * JSON would turn bytes into an empty object, or into one with a field for each byte.
 * @param {string} name
 * @param {unknown} value
 */
function refuseBytes(name, value) {
  if (typeof value !== 'object' || !(isBlob(value) || bytesOf(value))) return value
  const advice = 'send the bytes as a message of their own, or encode them as a string, such as base64'
  throw new SendError('unsent', `JSON cannot hold the ${classOf(value)} in the field "${name}": ${advice}`)
}

/**
 * Adds a JSON value or bytes to a request. For a Blob, `text` is a function that reads it.
 * @param {object} request
 * @param {unknown} data
 * @param {ConnectOptions} options
 * @returns {{ text: string | (() => Promise<string>), bytes: number }}
 */
function encodeSend(request, data, options) {
  const source = isBlob(data) ? data : bytesOf(data)
  if (!source) return encode({ ...request, data }, options)
  const size = isBlob(source) ? source.size : source.length
  const { bytes } = encode({ ...request, base64: '' }, options, 4 * Math.ceil(size / 3))
  /** @param {Uint8Array} array */
  const toText = array => JSON.stringify({ ...request, base64: btoa(Array.from(array, byte => String.fromCharCode(byte)).join('')) })
  return { text: isBlob(source) ? async () => toText(new Uint8Array(await source.arrayBuffer())) : toText(source), bytes }
}

/**
 * `instanceof` would miss an object of another frame.
 * @param {unknown} value
 */
function classOf(value) {
  return Object.prototype.toString.call(value).slice('[object '.length, -1)
}

/**
 * @param {unknown} data
 * @returns {data is Blob}
 */
function isBlob(data) {
  return ['Blob', 'File'].includes(classOf(data))
}

/** @param {unknown} data */
function bytesOf(data) {
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength)
  return classOf(data).endsWith('ArrayBuffer') ? new Uint8Array(/** @type {ArrayBuffer} */ (data)) : null
}

/** @param {Payload} frame */
function payload(frame) {
  if (frame.base64 !== undefined) return Uint8Array.from(atob(frame.base64), character => character.charCodeAt(0))
  return 'data' in frame ? frame.data : frame.text
}

/** @param {string | URL} url */
function socketUrl(url) {
  return new URL(url, globalThis.document?.baseURI ?? globalThis.location?.href).href.replace(/^http/, 'ws')
}

/**
 * Returns a random delay, so that the clients of a crashed node do not return all at once.
 * @param {number} failures
 */
function backoff(failures) {
  const longest = Math.min(FIRST_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS)
  return (longest / 2) * (1 + Math.random())
}

/** `crypto.randomUUID` is missing on plain http origins, and React Native has no `crypto`. A key need not be secret. */
function randomKey() {
  const zeros = new Uint8Array(16)
  const bytes = globalThis.crypto?.getRandomValues?.(zeros) ?? zeros.map(() => Math.random() * 256)
  return Array.from(bytes, byte => byte.toString(16).padStart(2, '0')).join('')
}

/**
 * Returns a function that gives the milliseconds since this call. It reads both clocks, because the date can be set
 * back, and the monotonic clock can stand still while a laptop sleeps.
 */
function stopwatch() {
  const date = Date.now()
  const monotonic = performance.now()
  return () => Math.max(Date.now() - date, performance.now() - monotonic)
}
