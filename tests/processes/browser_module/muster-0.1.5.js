// The browser client of muster-router's WebSocket layer. It speaks the default JSON format and has no dependencies.
//
//   const chat = connect('/socket', { onState })
//   const room = chat.join('room:lobby', { onMessage, onPresence })
//   await room.send({ say: 'hi' })
//
// connect(url, options) opens a connection, and opens it again until `close` or a close code that forbids it.
//   url                      A URL, which may be relative. Or a function, which may be async, that returns the URL of
//                            each attempt: with a fresh token, or of another node.
//   onState(state, close)    The state was 'connecting', and is now 'connected', 'reconnecting' or, for good, 'closed'.
//                            The last two come with `{ code, reason }`.
//   onUnhandled(frame)       A JSON object that is for no joined room, such as the error of a `notify`.
//   maxMessageBytes          The server's `max_message_bytes`, by default 64 KiB. A larger message fails here, because
//                            the server would close the connection for good.
//
// chat.join(name, options) returns a room, which is joined again after each reconnect and resumes where it was.
//   position                 An earlier `room.position` to resume from.
//   onJoin()                 The server has confirmed a join, the first or a later one.
//   onMessage(data, frame)   A history's next message (`frame.type` is 'history'), or a broadcast ('message'). `data` is
//                            a JSON value, a string or a Uint8Array, as the server has encoded it.
//   onGap(missed)            Broadcasts are missing, or may be if `missed` is 0, as after each reconnect. Reload what
//                            they keep up to date. Reconnects lose no history messages.
//   onReset(cause)           'trimmed': some history messages are skipped here, so show that. 'lost': clear the display.
//                            The room then starts again as if it were joined without a position.
//   onPresence(entries)      The whole list, as `{ id, key, data }`. A user has one entry for each connection.
//   onCount({ keys, entries })  The numbers of users and of their connections, if the server sends only those.
//   onEnd(cause, reason)     The room is not joined again: the server has 'removed' the client or 'refused' the join, or
//                            the connection is 'closed'.
//
// room.send(data)            Sends a JSON value, and resolves once the server has confirmed it. A room's messages go out
//                            in order, one at a time. Each is repeated under its key for up to a minute after this call.
//                            The promise rejects with a `SendError`, whose `outcome` is 'unsent', 'refused' or 'unknown'.
// room.notify(data)          Sends a value such as "typing" at once, without a key, a confirmation or a repeat. Returns
//                            false if it is dropped, because the room is not joined right now or the socket is full.
// room.leave()               Ends the room's callbacks at once, and leaves it after its earlier messages.
// chat.send(name, data)      Like `room.send`, for a room that need not be joined, such as another user's inbox.
// chat.close()               Closes the connection. Unconfirmed messages reject.
// chat.state, room.position and room.presence have the current values.
//
// The server's handler must `reply` to each request, in order.

/** Half of a history's `idempotency_window`, which leaves the last repeat a minute to be stored. */
const SEND_TIMEOUT_MS = 60_000
/** The time from the start of an attempt to the server's first heartbeat. */
const CONNECT_TIMEOUT_MS = 10_000
/** A connection that has lasted this long resets the back-off. A failing handler accepts each one, and closes it. */
const STABLE_MS = 10_000
const FIRST_BACKOFF_MS = 500
const MAX_BACKOFF_MS = 10_000
const TICK_MS = 1000
/** The limit of all unconfirmed messages together. One message alone may be larger. */
const MAX_BUFFERED_BYTES = 1 << 20

/** The error of a message that was not confirmed. */
export class SendError extends Error {
  name = 'SendError'

  constructor(outcome, reason) {
    super(outcome === 'unknown' ? `${reason}; the message's outcome is unknown` : reason)
    this.outcome = outcome
  }
}

export function connect(url, options = {}) {
  const connection = new Connection(url, options)
  return {
    get state() { return connection.state },
    join: (name, options = {}) => join(connection, name, options),
    send: (name, data) => connection.send(name, data),
    close: () => connection.close({ code: 1000, reason: 'the page has closed the connection' }),
  }
}

function join(connection, name, options) {
  if (connection.state === 'closed') throw new Error('the connection is closed')
  const channel = connection.channel(name)
  if (channel.room) throw new Error(`${name} is joined already; leave it first`)
  const room = new Room(options)
  channel.room = room
  channel.advance()
  return {
    get position() { return room.position },
    get presence() { return [...room.entries.values()] },
    async send(data) {
      if (room.hasEnded) throw new SendError('unsent', room.failure ?? 'the page has left the room')
      return connection.send(name, data)
    },
    notify: data => !room.hasEnded && room.isJoined && connection.notify(name, data),
    leave() {
      if (room.hasEnded) return
      room.hasEnded = true
      channel.room = null
      channel.advance()
    },
  }
}

/** Keeps a socket open, and passes its frames to the channels. */
class Connection {
  state = 'connecting'
  channels = new Map()
  bufferedBytes = 0
  /** The current attempt to connect, which lasts as long as its socket. Null during the back-off. */
  attempt = null
  failures = 0

  constructor(url, options) {
    const fixedUrl = typeof url === 'function' ? null : socketUrl(url)
    this.getUrl = async () => fixedUrl ?? socketUrl(await url())
    this.options = options
    this.ticker = setInterval(() => this.tick(), TICK_MS)
    this.timer = setTimeout(() => this.open(), 0)
  }

  async open() {
    const attempt = { socket: null, started: stopwatch(), silence: stopwatch(), limitMs: CONNECT_TIMEOUT_MS }
    this.attempt = attempt
    try {
      const url = await this.getUrl()
      if (this.attempt !== attempt) return
      attempt.socket = new WebSocket(url)
    } catch (error) {
      report(error)
      if (this.attempt === attempt) this.reconnect({ code: 1006, reason: String(error) })
      return
    }
    attempt.socket.onmessage = ({ data }) => this.receive(data)
    attempt.socket.onclose = ({ code, reason }) => {
      if (forbidsReconnect(code)) this.close({ code, reason })
      else this.reconnect({ code, reason })
    }
  }

  /** Compares times instead of setting a timer for each, because timers stand still while a laptop sleeps. */
  tick() {
    for (const channel of this.channels.values()) channel.advance()
    const { attempt } = this
    if (!attempt) return
    // It takes two ticks, because in a page that was frozen the first can come before the frames that have arrived.
    const wasSilent = attempt.isSilent
    attempt.isSilent = attempt.silence() > attempt.limitMs
    if (wasSilent && attempt.isSilent) this.reconnect({ code: 1006, reason: 'the server is silent' })
  }

  reconnect(close) {
    if (this.state === 'connected' && this.attempt.started() >= STABLE_MS) this.failures = 0
    this.dropSocket()
    this.timer = setTimeout(() => this.open(), backoff(this.failures++))
    this.setState('reconnecting', close)
  }

  close(close) {
    if (this.state === 'closed') return
    this.state = 'closed'
    this.dropSocket()
    clearInterval(this.ticker)
    clearTimeout(this.timer)
    const reason = close.reason || `the connection was closed with code ${close.code}`
    for (const channel of this.channels.values()) channel.close(close.code === 1008 ? 'removed' : 'closed', reason)
    call(this.options.onState, 'closed', close)
  }

  /** Does not wait for the close event, which on a dead network can take minutes. */
  dropSocket() {
    const socket = this.attempt?.socket
    this.attempt = null
    if (socket) {
      socket.onmessage = null
      socket.onclose = null
      socket.close(1000)
    }
    for (const channel of this.channels.values()) channel.handleDisconnect()
  }

  setState(state, close) {
    if (state === this.state) return
    this.state = state
    for (const channel of this.channels.values()) channel.advance()
    call(this.options.onState, state, close)
  }

  receive(text) {
    this.attempt.silence = stopwatch()
    this.attempt.isSilent = false
    const frame = parse(text)
    if (!frame) return
    if (frame.type === 'heartbeat') {
      // The server begins each connection with one.
      this.attempt.limitMs = 2 * frame.interval
      this.setState('connected')
    } else if (frame.type === 'removed' && frame.room === null) {
      // The close frame that follows may never arrive.
      this.close({ code: 1008, reason: 'the server has removed the client' })
    } else if (frame.type === 'gap' && frame.room === null) {
      for (const channel of this.channels.values()) channel.handleEvent(frame)
    } else if (frame.type === 'ok' || frame.type === 'error') {
      const channel = [...this.channels.values()].find(({ request }) => request && request.key === frame.key)
      if (channel) channel.handleReply(frame)
      else call(this.options.onUnhandled, frame)
    } else if (this.channels.get(frame.room)?.entered) {
      this.channels.get(frame.room).handleEvent(frame)
    } else {
      call(this.options.onUnhandled, frame)
    }
  }

  channel(name) {
    if (typeof name !== 'string') throw new TypeError(`a room's name must be a string, not ${typeof name}`)
    if (!this.channels.has(name)) this.channels.set(name, new Channel(this, name))
    return this.channels.get(name)
  }

  async send(name, data) {
    if (this.state === 'closed') throw new SendError('unsent', 'the connection is closed')
    const key = randomKey()
    const { text, bytes } = this.encode({ type: 'send', room: name, key, data })
    if (this.bufferedBytes > 0 && this.bufferedBytes + bytes > MAX_BUFFERED_BYTES) {
      throw new SendError('unsent', `${this.bufferedBytes} bytes of earlier messages are still unconfirmed`)
    }
    return new Promise((resolve, reject) => this.channel(name).enqueue({ key, text, bytes, resolve, reject }))
  }

  notify(name, data) {
    const { text } = this.encode({ type: 'send', room: name, data })
    if (this.attempt.socket.bufferedAmount > MAX_BUFFERED_BYTES) return false
    this.attempt.socket.send(text)
    return true
  }

  encode(request) {
    const text = JSON.stringify(request)
    const bytes = new TextEncoder().encode(text).length
    const max = this.options.maxMessageBytes ?? 64 << 10
    if (bytes > max) throw new SendError('unsent', `the message has ${bytes} bytes, but the limit is ${max}`)
    return { text, bytes }
  }
}

/**
 * Makes the requests for one room's name, one at a time. With two in flight, the second could succeed while the first
 * has to be repeated, and the events before a leave could not be told from those after the next join.
 */
class Channel {
  /** The room that the page has joined and not left. */
  room = null
  /** The room whose join was sent on this socket, until its leave is answered. It gets the server's events. */
  entered = null
  /** The unconfirmed messages, oldest first. */
  messages = []
  /** The request that waits for its reply. */
  request = null
  retryTimer = null
  failures = 0

  constructor(connection, name) {
    this.connection = connection
    this.name = name
  }

  enqueue(message) {
    this.messages.push({ ...message, room: this.room, age: stopwatch(), attempts: 0 })
    this.connection.bufferedBytes += message.bytes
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
      this.connection.channels.delete(this.name)
    } else if (this.connection.state !== 'connected') {
      return
    } else if (this.entered && this.entered !== room) {
      this.transmit({ type: 'leave', room: this.name, key: randomKey() })
    } else if (room && !room.isJoined) {
      this.entered = room
      room.beginJoin()
      this.transmit({ type: 'join', room: this.name, key: randomKey(), position: room.position })
    } else if (message) {
      message.attempts += 1
      this.transmit({ type: 'send', key: message.key }, message.text)
    }
  }

  transmit(request, text = JSON.stringify(request)) {
    this.request = request
    this.connection.attempt.socket.send(text)
  }

  rejectHopeless() {
    while (this.messages.length > 0) {
      const { key, age, room } = this.messages[0]
      const isInFlight = this.request?.key === key
      if (age() >= SEND_TIMEOUT_MS) {
        if (isInFlight) this.request = null
        this.rejectFirst('the server has not confirmed the message within a minute')
      } else if (room?.failure && !isInFlight) {
        this.rejectFirst(room.failure)
      } else {
        return
      }
    }
  }

  takeFirst() {
    const message = this.messages.shift()
    this.connection.bufferedBytes -= message.bytes
    return message
  }

  rejectFirst(reason) {
    const { attempts, reject } = this.takeFirst()
    reject(new SendError(attempts > 0 ? 'unknown' : 'unsent', reason))
  }

  handleReply({ type, error, retry }) {
    const { request } = this
    this.request = null
    if (retry) {
      if (request.type === 'join') this.entered.interrupt()
      this.retryTimer = setTimeout(() => {
        this.retryTimer = null
        this.advance()
      }, backoff(this.failures++))
      return
    }
    this.failures = 0
    if (request.type === 'leave') {
      this.entered = null
    } else if (request.type === 'join') {
      if (type === 'ok') this.entered.confirmJoin()
      else this.fail(this.entered, 'refused', error)
    } else {
      const { attempts, resolve, reject } = this.takeFirst()
      if (type === 'ok') resolve()
      // The refusal of a repeat says nothing about the earlier attempts.
      else reject(new SendError(attempts > 1 ? 'unknown' : 'refused', error))
    }
    this.advance()
  }

  handleEvent(frame) {
    if (frame.type === 'removed') this.fail(this.entered, 'removed', 'the server has removed the client from the room')
    else this.entered?.handleEvent(frame)
    this.advance()
  }

  handleDisconnect() {
    clearTimeout(this.retryTimer)
    this.retryTimer = null
    this.request = null
    this.entered?.interrupt()
    this.entered = null
  }

  fail(room, cause, reason) {
    if (this.room === room) this.room = null
    room.fail(cause, reason)
  }

  close(cause, reason) {
    while (this.messages.length > 0) this.rejectFirst(reason)
    if (this.room) this.fail(this.room, cause, reason)
  }
}

/** The state of one call to `join`: its position and its presence list. */
class Room {
  entries = new Map()
  isJoined = false
  hasJoinedBefore = false
  /** True from the `following` of the latest join. Earlier history events belong to the join that it replaces. */
  isFollowing = false
  /** True if the history was lost after the latest join was sent, so that another must follow. */
  isLost = false
  hasUntoldGap = false
  hasEnded = false
  /** The reason why the room must not be joined again. */
  failure = null

  constructor(options) {
    this.options = options
    this.position = options.position
  }

  beginJoin() {
    this.isFollowing = false
    this.isLost = false
  }

  confirmJoin() {
    if (this.isLost) return
    const { hasUntoldGap } = this
    this.isJoined = true
    this.hasJoinedBefore = true
    this.hasUntoldGap = false
    this.tell('onJoin')
    // Not at the disconnect, because the page would then reload before the last broadcast that it misses.
    if (hasUntoldGap) this.tell('onGap', 0)
  }

  interrupt() {
    this.isJoined = false
    this.hasUntoldGap = this.hasJoinedBefore
  }

  fail(cause, reason) {
    const { hasEnded } = this
    this.hasEnded = true
    this.failure ??= reason || `the room has ended: ${cause}`
    this.entries.clear()
    if (!hasEnded) call(this.options.onEnd, cause, reason)
  }

  handleEvent(frame) {
    if (this.hasEnded) return
    switch (frame.type) {
      case 'message':
        return this.tell('onMessage', payload(frame), frame)
      case 'gap':
        return this.tell('onGap', frame.missed)
      case 'following':
        this.isFollowing = true
        this.position = frame.position
        return
      case 'history':
        if (!this.isFollowing) return
        this.position = frame.position
        return this.tell('onMessage', payload(frame), frame)
      case 'reset':
        if (!this.isFollowing) return
        this.position = frame.position
        if (frame.cause === 'lost') this.startAgain()
        return this.tell('onReset', frame.cause)
      case 'presence':
        this.entries.clear()
        return this.changePresence(frame.entries, [])
      case 'presence_diff':
        return this.changePresence(frame.joined, frame.left)
      case 'presence_count':
        return this.tell('onCount', { keys: frame.keys, entries: frame.entries })
    }
  }

  /** The page clears its display, and the server would repeat only the messages after the last that has survived. */
  startAgain() {
    this.position = undefined
    this.isFollowing = false
    this.isJoined = false
    this.isLost = true
  }

  changePresence(joined, left) {
    for (const id of left) this.entries.delete(id)
    for (const entry of joined) this.entries.set(entry.id, { id: entry.id, key: entry.key, data: payload(entry) })
    this.tell('onPresence', [...this.entries.values()])
  }

  tell(callback, ...values) {
    if (!this.hasEnded) call(this.options[callback], ...values)
  }
}

function call(callback, ...values) {
  try {
    callback?.(...values)
  } catch (error) {
    report(error)
  }
}

function report(error) {
  if (globalThis.reportError) reportError(error)
  else console.error(error)
}

/** Returns null for a frame that is no JSON object, which the handler may send for its own purposes. */
function parse(text) {
  try {
    const frame = JSON.parse(text)
    return typeof frame === 'object' ? frame : null
  } catch {
    return null
  }
}

function payload(frame) {
  if ('base64' in frame) return Uint8Array.from(atob(frame.base64), character => character.charCodeAt(0))
  return 'data' in frame ? frame.data : frame.text
}

function socketUrl(url) {
  return new URL(url, globalThis.location?.href).href.replace(/^http/, 'ws')
}

function forbidsReconnect(code) {
  return [1000, 1002, 1003, 1007, 1008, 1009].includes(code) || (code >= 4000 && code <= 4999)
}

/** Returns a random delay, so that the clients of a crashed node do not return all at once. */
function backoff(failures) {
  const longest = Math.min(FIRST_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS)
  return (longest / 2) * (1 + Math.random())
}

/** `crypto.randomUUID` is missing on plain http origins. */
function randomKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(16))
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
