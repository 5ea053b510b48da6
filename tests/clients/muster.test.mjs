// The rules of the browser module, with a fake WebSocket and mock timers: node --test muster.test.mjs
// It needs Node.js 20 and no package.
import assert from 'node:assert/strict'
import { afterEach, beforeEach, mock, test } from 'node:test'
import { connect } from '../../src/websocket/browser/muster.js'

const ADDRESS = 'ws://chat.test/socket'
const HEARTBEAT = { type: 'heartbeat', interval: 15_000 }
let sockets, reported, page, monotonic, dateOffset

/** Its methods other than `send` and `close` play the server. */
class FakeSocket {
  sent = []
  bufferedAmount = 0
  isClosed = false

  constructor(url) {
    this.url = url
    this.createdAt = monotonic
    sockets.push(this)
  }

  send(text) {
    assert(this.isOpen && !this.isClosed, 'a frame was sent on a socket that is not open')
    this.sent.push(JSON.parse(text))
  }

  close() {
    this.isClosed = true
  }

  emit(...frames) {
    this.isOpen = true
    for (const frame of frames) this.onmessage?.({ data: JSON.stringify({ room: 'r', ...frame }) })
  }

  end(code = 1006) {
    this.isClosed = true
    this.onclose?.({ code, reason: '' })
  }

  /** Checks that exactly one request has been sent since the last call, and returns its key. */
  expect(type, fields = {}) {
    const requests = this.sent.splice(0)
    assert.deepEqual(requests, [{ type, ...(type !== 'ping' && { room: 'r' }), key: requests[0]?.key, ...fields }])
    return requests[0].key
  }

  confirm(type, fields) {
    this.emit({ type: 'ok', key: this.expect(type, fields) })
  }

  refuse(key, retry, fields) {
    this.emit({ type: 'error', key, error: 'no', retry, outcome: retry ? 'unknown' : 'refused', ...fields })
  }
}

beforeEach(() => {
  sockets = []
  reported = []
  monotonic = 0
  dateOffset = 0
  globalThis.WebSocket = FakeSocket
  page = new EventTarget()
  globalThis.addEventListener = page.addEventListener.bind(page)
  globalThis.removeEventListener = page.removeEventListener.bind(page)
  globalThis.document = {}
  globalThis.reportError = error => reported.push(error.message)
  mock.timers.enable({ apis: ['setTimeout', 'setInterval'] })
  mock.method(Date, 'now', () => monotonic + dateOffset)
  mock.method(performance, 'now', () => monotonic)
  let seed = 1
  mock.method(Math, 'random', () => (seed = (seed * 48_271) % 2_147_483_647) / 2_147_483_647)
})

afterEach(() => {
  mock.timers.reset()
  mock.restoreAll()
})

const fire = (type, fields) => page.dispatchEvent(Object.assign(new Event(type), fields))
const settle = () => new Promise(resolve => setImmediate(resolve))

/** Lets time pass. `living` sends heartbeats meanwhile. */
async function pass(ms, living) {
  for (let passed = 0; passed < ms; passed += 50) {
    monotonic += 50
    mock.timers.tick(50)
    living?.emit(HEARTBEAT)
    await settle()
  }
}

async function nextAttempt() {
  const count = sockets.length
  for (const start = monotonic; sockets.length === count; await pass(50)) {
    assert(monotonic - start < 60_000, 'no attempt to connect')
  }
  return sockets.at(-1)
}

async function accept() {
  const socket = await nextAttempt()
  socket.emit(HEARTBEAT)
  return socket
}

/** Returns callbacks that add their names and first arguments to `log`. */
function recorder(log) {
  const names = ['Join', 'Message', 'Gap', 'Reset', 'Presence', 'Count', 'End']
  return Object.fromEntries(names.map(name => [`on${name}`, value => log.push(value === undefined ? [name] : [name, value])]))
}

/** Connects, and joins the room `r` at the position `p0`. */
async function joined(options) {
  const log = []
  const chat = connect(ADDRESS, options)
  const room = chat.join('r', recorder(log))
  const socket = await accept()
  socket.emit(following('p0'), { type: 'ok', key: socket.expect('join') })
  assert.deepEqual(log.splice(0), [['Join']])
  return { chat, room, socket, log }
}

const following = position => ({ type: 'following', position })
const history = position => ({ type: 'history', position, text: position })
const outcome = promise => promise.then(() => 'confirmed', error => error.outcome)

test('refused handshakes are repeated with a growing, limited and random delay', async () => {
  connect(ADDRESS)
  for (let count = 0; count < 12; count++) (await nextAttempt()).end()
  const delays = sockets.slice(1).map((socket, index) => socket.createdAt - sockets[index].createdAt)
  for (const [index, delay] of delays.entries()) {
    const longest = Math.min(500 * 2 ** index, 10_000)
    assert(longest / 2 <= delay && delay <= longest, `${delays}`)
  }
  assert(new Set(delays.slice(5)).size > 3, `${delays}`)
})

test('only a connection that has lasted resets the back-off', async () => {
  connect(ADDRESS)
  for (let count = 0; count < 7; count++) (await accept()).end(1011)
  assert(sockets[6].createdAt - sockets[5].createdAt >= 5000)
  const socket = await accept()
  await pass(10_000)
  socket.end(1012)
  await pass(500)
  assert.equal(sockets.length, 9)
})

test('with a server that announces no close, the close code decides on a reconnect', async () => {
  for (const code of [1001, 1005, 1006, 1011, 1012, 1013, 3000, 3999]) {
    const { chat, socket } = await joined()
    socket.end(code)
    assert.equal(chat.state, 'reconnecting')
    await accept()
    assert.equal(chat.state, 'connected')
    chat.close()
  }
  const codes = [1000, 1002, 1003, 1007, 1008, 1009, 4000, 4999]
  sockets = []
  for (const code of codes) {
    const states = []
    const { room, socket, log } = await joined({ onState: (state, close) => states.push([state, close?.code]) })
    const outcomes = [room.send(1), room.send(2)].map(outcome)
    socket.end(code)
    assert.deepEqual(states, [['connected', undefined], ['closed', code]])
    assert.deepEqual(log, [['End', code === 1008 ? 'removed' : 'closed']])
    assert.deepEqual(await Promise.all(outcomes), ['unknown', 'unsent'])
  }
  await pass(20_000)
  assert.equal(sockets.length, codes.length)
})

test('a removal from everything is final even if its close frame is lost', async () => {
  const { chat, socket, log } = await joined()
  socket.emit({ type: 'removed', room: null })
  socket.end(1006)
  await pass(20_000)
  assert.deepEqual([chat.state, sockets.length, log], ['closed', 1, [['End', 'removed']]])
})

test('each attempt asks for its URL, and survives a function that fails or hangs', async () => {
  const answers = [() => Promise.reject(new Error('no token')), () => new Promise(() => {}), () => 'https://b.test/?t=1']
  connect(() => answers.shift()())
  assert.equal((await nextAttempt()).url, 'wss://b.test/?t=1')
  assert.deepEqual(reported, ['no token'])
})

test('close ends the back-off, and an attempt that waits for its URL', async () => {
  const { chat, socket } = await joined()
  socket.end()
  chat.close()
  let answer
  const waiting = connect(() => new Promise(resolve => (answer = resolve)))
  await pass(50)
  waiting.close()
  answer(ADDRESS)
  await pass(20_000)
  assert.equal(sockets.length, 1)
  assert.equal(await outcome(chat.send('r', 1)), 'unsent')
  assert.throws(() => chat.join('r'), /closed/)
})

test('an attempt that hangs is given up', async () => {
  connect(ADDRESS)
  const first = await nextAttempt()
  const second = await nextAttempt()
  assert(first.isClosed)
  assert(10_000 < second.createdAt && second.createdAt <= 13_000, `${second.createdAt}`)
})

test('two intervals without any frame end a connection', async () => {
  const { chat, socket } = await joined()
  socket.emit({ type: 'heartbeat', interval: 2000 })
  for (let count = 0; count < 5; count++) {
    await pass(3900)
    socket.emit({ type: 'message', text: '' })
  }
  assert.equal(chat.state, 'connected')
  await pass(6000)
  assert(socket.isClosed)
  assert.equal(chat.state, 'reconnecting')
})

test('a late timer does not end a connection whose frames are waiting', async () => {
  const { chat, socket } = await joined()
  for (let count = 0; count < 3; count++) {
    monotonic += 60_000
    await pass(1000)
    socket.emit(HEARTBEAT)
  }
  assert.deepEqual([chat.state, sockets.length], ['connected', 1])
})

test('after a sleep, the dead socket is replaced within seconds', async () => {
  const { socket } = await joined()
  dateOffset += 3_600_000
  await pass(2500)
  assert.deepEqual([socket.isClosed, sockets.length], [true, 2])
})

test('a rejoin resumes from the last position received, and then tells of a gap', async () => {
  const { room, socket, log } = await joined()
  socket.end()
  const second = await accept()
  second.emit(following('p0'), history('p1'))
  assert.deepEqual(log.splice(0), [['Message', 'p1']])
  second.confirm('join', { position: 'p0' })
  assert.deepEqual(log, [['Join'], ['Gap', 0]])
  const sent = room.send(1)
  second.emit({ type: 'ok', key: second.expect('send', { data: 1 }), position: 'p9' })
  await sent
  second.end()
  second.emit(history('p2'))
  const third = await accept()
  third.expect('join', { position: 'p1' })
})

test('unconfirmed messages are repeated under their keys, in order, after the rejoin', async () => {
  const { room, socket } = await joined()
  const outcomes = [room.send(1), room.send(2)].map(outcome)
  const key = socket.expect('send', { data: 1 })
  assert.match(key, /^[0-9a-f]{32}$/)
  socket.end()
  outcomes.push(outcome(room.send(3)))
  const second = await accept()
  second.confirm('join', { position: 'p0' })
  second.confirm('send', { data: 1, key })
  assert.notEqual(second.sent[0].key, key)
  second.confirm('send', { data: 2 })
  second.confirm('send', { data: 3 })
  assert.deepEqual(await Promise.all(outcomes), ['confirmed', 'confirmed', 'confirmed'])
})

test('no message overtakes one that is retried, and other rooms do not wait', async () => {
  const { chat, room, socket } = await joined()
  const outcomes = [room.send(1), room.send(2)].map(outcome)
  const key = socket.expect('send', { data: 1 })
  socket.refuse(key, true)
  socket.emit(history('p1'))
  outcomes.push(outcome(chat.send('other', 3)))
  socket.confirm('send', { room: 'other', data: 3 })
  await pass(500)
  socket.confirm('send', { data: 1, key })
  socket.refuse(socket.expect('send', { data: 2 }), false)
  assert.deepEqual(await Promise.all(outcomes), ['confirmed', 'refused', 'confirmed'])
})

test('the refusal of a repeat leaves the outcome unknown', async () => {
  const { room, socket } = await joined()
  const sent = assert.rejects(room.send(1), { outcome: 'unknown', message: /^no; .* unknown$/ })
  socket.refuse(socket.expect('send', { data: 1 }), true)
  await pass(500)
  socket.refuse(socket.expect('send', { data: 1 }), false)
  await sent
})

test('a message fails after a minute, even if the date is set back, and the next one goes out', async () => {
  const { room, socket } = await joined()
  const outcomes = [room.send(1), room.send(2)].map(outcome)
  socket.expect('send', { data: 1 })
  dateOffset -= 3_600_000
  await pass(59_000, socket)
  outcomes.push(outcome(room.send(3)))
  assert.deepEqual(socket.sent, [])
  await pass(2000, socket)
  socket.confirm('send', { data: 3 })
  assert.deepEqual(await Promise.all(outcomes), ['unknown', 'unsent', 'confirmed'])
})

test('a message is not repeated after a sleep, even before the next timer', async () => {
  const { room, socket } = await joined()
  const sent = outcome(room.send(1))
  socket.end()
  const second = await accept()
  dateOffset += 120_000
  second.confirm('join', { position: 'p0' })
  assert.deepEqual(second.sent, [])
  assert.equal(await sent, 'unknown')
})

test('a message above the limit in bytes fails alone', async () => {
  const { room, socket } = await joined()
  await assert.rejects(room.send('é'.repeat(33_000)), { outcome: 'unsent', message: /limit is 65536/ })
  assert.throws(() => room.notify('é'.repeat(33_000)), /limit is 65536/)
  const sent = room.send('e'.repeat(33_000))
  socket.confirm('send', { data: 'e'.repeat(33_000) })
  await sent
})

test('unconfirmed messages are limited to 1 MiB', async () => {
  const { room, socket } = await joined({ maxMessageBytes: 1 << 20 })
  const data = 'x'.repeat(400_000)
  room.send(data)
  room.send(data)
  await assert.rejects(room.send(data), { outcome: 'unsent', message: /still unconfirmed/ })
  socket.confirm('send', { data })
  const sent = room.send(data)
  socket.confirm('send', { data })
  socket.confirm('send', { data })
  await sent
})

test('notify has no key, and is neither buffered nor repeated', async () => {
  const { room, socket } = await joined()
  assert.equal(room.notify('typing'), true)
  socket.bufferedAmount = 2 << 20
  assert.equal(room.notify('typing'), false)
  assert.deepEqual(socket.sent, [{ type: 'send', room: 'r', data: 'typing' }])
  socket.end()
  assert.equal(room.notify('typing'), false)
  const second = await accept()
  assert.equal(room.notify('typing'), false)
  second.confirm('join', { position: 'p0' })
  assert.deepEqual(second.sent, [])
})

test('a join that fails with retry is repeated from where its first attempt got', async () => {
  const log = []
  const room = connect(ADDRESS).join('r', { ...recorder(log), position: 'p0' })
  const sent = room.send(1)
  const socket = await accept()
  socket.emit(following('p0'), history('p1'))
  socket.refuse(socket.expect('join', { position: 'p0' }), true)
  assert.deepEqual(socket.sent, [])
  await pass(500)
  socket.emit(history('p2'), following('p1'), history('p2'))
  socket.confirm('join', { position: 'p1' })
  socket.confirm('send', { data: 1 })
  await sent
  assert.deepEqual(log, [['Message', 'p1'], ['Message', 'p2'], ['Join']])
})

test('a refused rejoin ends the room and its messages', async () => {
  const { room, socket, log } = await joined()
  const outcomes = [room.send(1), room.send(2)].map(outcome)
  socket.end()
  const second = await accept()
  second.refuse(second.expect('join', { position: 'p0' }), false)
  second.confirm('leave')
  assert.deepEqual(await Promise.all(outcomes), ['unknown', 'unsent'])
  assert.deepEqual([log, second.sent], [[['End', 'refused']], []])
})

test('a room is not rejoined after a removal, unless the page joins it', async () => {
  const { chat, room, socket, log } = await joined()
  const outcomes = [room.send(1), room.send(2)].map(outcome)
  socket.emit({ type: 'removed' }, history('p1'))
  socket.confirm('send', { data: 1 })
  outcomes.push(outcome(room.send(3)))
  assert.deepEqual(await Promise.all(outcomes), ['confirmed', 'unsent', 'unsent'])
  socket.end()
  const second = await accept()
  assert.deepEqual([log, second.sent], [[['End', 'removed']], []])
  chat.join('r')
  second.expect('join')
})

test('a new join gets no event from before the leave, even if the server refuses the leave', async () => {
  const { chat, room, socket, log } = await joined()
  room.leave()
  const newLog = []
  chat.join('r', recorder(newLog))
  socket.emit(history('p1'), { type: 'message', text: 'old' }, { type: 'presence', entries: [] }, { type: 'removed' })
  socket.refuse(socket.expect('leave'), false)
  socket.emit(history('p2'), following('p0'), history('p1'))
  socket.confirm('join')
  assert.deepEqual([log, newLog], [[], [['Message', 'p1'], ['Join']]])
})

test('a leave waits for earlier messages, also across a reconnect', async () => {
  const { room, socket, log } = await joined()
  const sent = room.send(1)
  room.leave()
  assert.equal(await outcome(room.send(2)), 'unsent')
  const key = socket.expect('send', { data: 1 })
  socket.end()
  const second = await accept()
  second.confirm('join', { position: 'p0' })
  second.confirm('send', { data: 1, key })
  second.confirm('leave')
  await sent
  assert.deepEqual([log, second.sent], [[], []])
})

test('trimmed continues, and lost starts again without a position', async () => {
  const { room, socket, log } = await joined()
  socket.emit({ type: 'reset', cause: 'trimmed', position: 'p5' })
  assert.deepEqual([room.position, socket.sent], ['p5', []])
  socket.emit({ type: 'reset', cause: 'lost', position: 'p3' }, history('q4'), following('p2'), history('p3'), history('q4'))
  socket.confirm('join')
  assert.deepEqual(log, [['Reset', 'trimmed'], ['Reset', 'lost'], ['Message', 'p3'], ['Message', 'q4'], ['Join']])
})

test('lost before the confirmation of a rejoin starts again too', async () => {
  const { socket, log } = await joined()
  socket.end()
  const second = await accept()
  second.emit(following('p0'), { type: 'reset', cause: 'lost', position: 'q0' }, history('q1'))
  second.confirm('join', { position: 'p0' })
  second.emit(history('q2'), following('q0'), history('q1'))
  second.confirm('join')
  assert.deepEqual(log, [['Reset', 'lost'], ['Message', 'q1'], ['Join'], ['Gap', 0]])
})

test('a failed join after lost tells of a gap, because the handler may have left the room', async () => {
  const { socket, log } = await joined()
  socket.emit({ type: 'reset', cause: 'lost', position: 'q0' })
  socket.refuse(socket.expect('join'), true)
  await pass(500)
  socket.confirm('join')
  assert.deepEqual(log, [['Reset', 'lost'], ['Join'], ['Gap', 0]])
})

test('presence follows changes, and a snapshot replaces it', async () => {
  const { room, socket, log } = await joined()
  const [ann, bob, away] = [['1', 'ann', 0], ['2', 'bob', 0], ['1', 'ann', 1]].map(([id, key, data]) => ({ id, key, data }))
  socket.emit({ type: 'presence', entries: [ann] }, { type: 'presence_diff', joined: [away, bob], left: [] })
  socket.emit({ type: 'presence_diff', joined: [], left: ['1'] }, { type: 'presence', entries: [ann] })
  assert.deepEqual(log, [[ann], [away, bob], [bob], [ann]].map(list => ['Presence', list]))
  assert.deepEqual(room.presence, [ann])
})

test('a count replaces the list, also for a later listener', async () => {
  const { chat, room, socket, log } = await joined()
  const ann = { id: '1', key: 'ann', data: 0 }
  socket.emit({ type: 'presence', entries: [ann] }, { type: 'presence_count', keys: 1, entries: 2 })
  const count = ['Count', { keys: 1, entries: 2 }]
  assert.deepEqual([log, room.presence], [[['Presence', [ann]], count], []])
  const later = []
  chat.join('r', recorder(later))
  await settle()
  assert.deepEqual(later, [count, ['Join']])
})

test('payloads are decoded, gaps are told, and other frames do no harm', async () => {
  const unhandled = []
  const { socket, log } = await joined({ onUnhandled: frame => unhandled.push(frame.type) })
  for (const data of ['text', 'null', '1', new ArrayBuffer(1)]) socket.onmessage({ data })
  socket.emit({ type: 'new' }, { type: 'error', key: null }, { type: 'message', room: 'other' })
  socket.emit({ type: 'message', data: null }, { type: 'message', text: '' }, { type: 'message', base64: '/wA=' })
  socket.emit({ type: 'gap', missed: 3 }, { type: 'gap', room: null, missed: 0 })
  assert.deepEqual(log, [['Message', null], ['Message', ''], ['Message', Uint8Array.of(255, 0)], ['Gap', 3], ['Gap', 0]])
  assert.deepEqual(unhandled, ['error', 'message'])
})

test('a callback that throws is reported, and breaks nothing', async () => {
  const throwing = name => () => assert.fail(name)
  const chat = connect(ADDRESS, { onState: throwing('state') })
  const sent = chat.join('r', { onJoin: throwing('join'), onMessage: throwing('message') }).send(1)
  const socket = await accept()
  socket.confirm('join')
  socket.confirm('send', { data: 1 })
  await sent
  socket.emit(following('p0'), history('p1'))
  socket.end()
  const second = await accept()
  second.expect('join', { position: 'p1' })
  assert.deepEqual(reported, ['state', 'join', 'message', 'state', 'state'])
})

test('a callback can join again, or close the connection', async () => {
  const chat = connect(ADDRESS)
  chat.join('r', { onEnd: () => chat.join('r', { onJoin: () => chat.close() }) })
  const socket = await accept()
  socket.confirm('join')
  socket.emit({ type: 'removed' })
  socket.confirm('leave')
  socket.confirm('join')
  assert.deepEqual([chat.state, socket.isClosed, reported], ['closed', true, []])
})

test('two listeners share one join, and the last to leave leaves', async () => {
  const [first, second] = [[], []]
  const chat = connect(ADDRESS)
  const rooms = [chat.join('r', recorder(first)), chat.join('r', recorder(second))]
  const socket = await accept()
  socket.emit(following('p0'), history('p1'))
  socket.confirm('join')
  rooms[0].leave()
  rooms[0].leave()
  socket.emit(history('p2'))
  assert.deepEqual([rooms[0].notify(1), await outcome(rooms[0].send(1)), socket.sent], [false, 'unsent', []])
  assert.deepEqual(rooms.map(room => room.position), ['p1', 'p2'])
  rooms[1].leave()
  socket.confirm('leave')
  assert.deepEqual(first, [['Message', 'p1'], ['Join']])
  assert.deepEqual(second, [...first, ['Message', 'p2']])
})

test('a later listener gets the history and the presence, after join has returned and before the next event', async () => {
  const { chat, socket } = await joined()
  const ann = { id: '1', key: 'ann', data: 0 }
  socket.emit(history('p1'), { type: 'message', text: 'old' }, { type: 'reset', cause: 'trimmed', position: 'p4' }, history('p5'))
  socket.emit({ type: 'presence_count', keys: 1, entries: 1 }, { type: 'presence', entries: [ann] })
  const state = [['Message', 'p1'], ['Reset', 'trimmed'], ['Message', 'p5'], ['Presence', [ann]], ['Join']]
  const [quiet, busy] = [[], []]
  const room = chat.join('r', recorder(quiet))
  assert.deepEqual(quiet, [])
  await settle()
  assert.deepEqual([quiet, room.position, room.presence], [state, 'p5', [ann]])
  chat.join('r', recorder(busy))
  socket.emit({ type: 'message', text: 'new' })
  await settle()
  assert.deepEqual([busy, socket.sent], [[...state, ['Message', 'new']], []])
})

/** Returns what a further listener of the room `r` is told at its start. */
async function startOf(chat, position) {
  const log = []
  const room = chat.join('r', { ...recorder(log), position })
  await settle()
  room.leave()
  return log.map(([name, value]) => value ?? name)
}

test('a later listener resumes from its own position, or is told that it cannot', async () => {
  const chat = connect(ADDRESS)
  chat.join('r', { position: 'p1' })
  const socket = await accept()
  socket.emit(following('p1'), history('p2'), history('p3'))
  socket.confirm('join', { position: 'p1' })
  assert.deepEqual(await startOf(chat, 'p1'), ['p2', 'p3', 'Join'])
  assert.deepEqual(await startOf(chat, 'p2'), ['p3', 'Join'])
  assert.deepEqual(await startOf(chat, 'p3'), ['Join'])
  assert.deepEqual(await startOf(chat), ['trimmed', 'p2', 'p3', 'Join'])
  assert.deepEqual(await startOf(chat, 'p0'), ['lost', 'trimmed', 'p2', 'p3', 'Join'])
  socket.emit({ type: 'reset', cause: 'lost', position: 'q0' }, following('q0'), history('q1'))
  socket.confirm('join')
  assert.deepEqual(await startOf(chat), ['q1', 'Join'])
  assert.deepEqual(await startOf(chat, 'p3'), ['lost', 'q1', 'Join'])
})

test('a room asks for its beginning until it has a position, and again after lost', async () => {
  const log = []
  const chat = connect(ADDRESS)
  chat.join('r')
  chat.join('r', { ...recorder(log), start: 'beginning' })
  let socket = await accept()
  socket.emit(following('p0'), history('p1'))
  socket.confirm('join', { start: 'beginning' })
  socket.end()
  socket = await accept()
  socket.emit(following('p1'))
  socket.confirm('join', { position: 'p1' })
  socket.emit({ type: 'reset', cause: 'lost', position: 'q0' })
  socket.expect('join', { start: 'beginning' })
  assert.deepEqual(log, [['Message', 'p1'], ['Join'], ['Join'], ['Gap', 0], ['Reset', 'lost']])
})

test('a later listener that needs the beginning is told if the room has not asked for it', async () => {
  const { chat, socket } = await joined()
  socket.emit(history('p1'))
  const log = []
  chat.join('r', { ...recorder(log), start: 'beginning' })
  await settle()
  assert.deepEqual(log, [['Reset', 'trimmed'], ['Message', 'p1'], ['Join']])
})

test('a room keeps 64 KiB for later listeners, which no earlier one can change', async () => {
  const { chat, socket } = await joined()
  chat.join('r', { onMessage: data => data.pop() })
  for (const position of ['p1', 'p2', 'p3']) socket.emit({ type: 'history', position, data: [position], filler: 'x'.repeat(30_000) })
  assert.deepEqual(await startOf(chat), ['trimmed', ['p2'], ['p3'], 'Join'])
  assert.deepEqual(await startOf(chat, 'p1'), [['p2'], ['p3'], 'Join'])
})

test('each listener is told of its own gap, and of the end', async () => {
  const { chat, socket, log } = await joined()
  socket.end()
  const [later, last] = [[], []]
  chat.join('r', recorder(later))
  const second = await accept()
  second.confirm('join', { position: 'p0' })
  chat.join('r', recorder(last))
  second.emit({ type: 'removed' })
  await settle()
  const end = ['End', 'removed']
  assert.deepEqual([log, later, last], [[['Join'], ['Gap', 0], end], [['Join'], end], [end]])
})

test('a callback can add and remove listeners', async () => {
  const { chat, socket } = await joined()
  const [added, removed] = [[], []]
  const first = chat.join('r', {
    onMessage() {
      chat.join('r', recorder(added))
      first.leave()
      second.leave()
    },
  })
  const second = chat.join('r', recorder(removed))
  socket.emit(history('p1'), history('p2'))
  assert.deepEqual([added, removed], [[['Message', 'p1'], ['Join'], ['Message', 'p2']], [['Join']]])
})

/** Lets time pass until the module gives the socket up, and returns the seconds. */
async function secondsUntilDropped(socket) {
  const start = monotonic
  while (!socket.isClosed) await pass(1000)
  return (monotonic - start) / 1000
}

test('each silent connection doubles the wait for a frame, up to 16 intervals', async () => {
  connect(ADDRESS)
  const seconds = []
  for (let count = 0; count < 5; count++) seconds.push(await secondsUntilDropped(await accept()))
  assert.deepEqual(seconds, [32, 62, 122, 242, 242])
})

test('the longer wait lasts while frames are slow, and ends once they are prompt', async () => {
  const { chat, socket } = await joined()
  await secondsUntilDropped(socket)
  const second = await accept()
  for (let count = 0; count < 4; count++) {
    await pass(37_500)
    second.emit({ type: 'message', text: 'large' }, HEARTBEAT)
  }
  assert.deepEqual([chat.state, sockets.length], ['connected', 2])
  await pass(61_000, second)
  assert.equal(await secondsUntilDropped(second), 32)
})

test('online ends the back-off and resets it, and replaces an open socket', async () => {
  const chat = connect(ADDRESS)
  for (let count = 0; count < 7; count++) (await nextAttempt()).end()
  fire('online')
  await pass(50)
  assert.equal(sockets.length, 8)
  sockets[7].end()
  await pass(500)
  sockets[8].emit(HEARTBEAT)
  await pass(20_000)
  fire('online')
  await pass(50)
  assert.deepEqual([sockets[8].isClosed, sockets.length], [true, 10])
  chat.close()
  fire('online')
  await pass(20_000)
  assert.deepEqual([chat.state, sockets.length], ['closed', 10])
})

test('only the back/forward cache suspends a connection, also during the back-off', async () => {
  const { socket } = await joined()
  fire('pageshow', { persisted: false })
  fire('pagehide', { persisted: false })
  assert(!socket.isClosed)
  socket.end()
  fire('pagehide', { persisted: true })
  await pass(20_000)
  assert.equal(sockets.length, 1)
  fire('pageshow', { persisted: true })
  await pass(50)
  assert.equal(sockets.length, 2)
})

test('a failed attempt is told once, whether it ends with an error, a close or both', async () => {
  const states = []
  connect(ADDRESS, { onState: (state, close) => states.push(`${state} ${close?.code} ${close?.reason}`) })
  for (const events of [['error'], ['close'], ['error', 'close']]) {
    const socket = await nextAttempt()
    if (events.includes('error')) socket.onerror({ message: '401' })
    if (events.includes('close')) socket.end()
  }
  assert.deepEqual(states, ['reconnecting 1006 401', 'reconnecting 1006 ', 'reconnecting 1006 401'])
})

test('an error before a final close code does not cause a reconnect', async () => {
  const { chat, socket } = await joined()
  socket.onerror({})
  socket.end(4000)
  assert.equal(chat.state, 'closed')
})

test('the connection tells of a gap after a reconnect, once its rooms are joined or have ended', async () => {
  const gaps = []
  const { chat, socket } = await joined({ onGap: (...gap) => gaps.push(gap) })
  chat.join('other')
  socket.end()
  const second = await accept()
  const [first, other] = second.sent
  second.emit({ type: 'ok', key: first.key })
  await pass(2000)
  assert.deepEqual(gaps, [])
  second.refuse(other.key, false)
  assert.deepEqual(gaps, [[0, null]])
  await pass(20_000, second)
  assert.equal(gaps.length, 1)
})

test('a room that cannot be joined again delays the notice by 10 s, and repeats it once it is joined', async () => {
  let gaps = 0
  const { socket } = await joined({ onGap: () => gaps++ })
  socket.end()
  const second = await accept()
  await pass(9000, second)
  assert.equal(gaps, 0)
  await pass(20_000, second)
  assert.equal(gaps, 1)
  second.confirm('join', { position: 'p0' })
  assert.equal(gaps, 2)
})

test('the connection tells of the gaps that no room hears', async () => {
  const [gaps, unhandled] = [[], []]
  const { room, socket } = await joined({ onGap: (...gap) => gaps.push(gap), onUnhandled: frame => unhandled.push(frame.room) })
  socket.emit({ type: 'gap', missed: 1 }, { type: 'gap', room: 'inbox', missed: 2 }, { type: 'gap', room: null, missed: 3 })
  room.leave()
  socket.emit({ type: 'gap', missed: 4 })
  socket.end()
  ;(await accept()).confirm('ping')
  assert.deepEqual([gaps, unhandled], [[[2, 'inbox'], [3, null], [4, 'r'], [0, null]], ['inbox']])
})

const REFUSED = { code: 'busy', outcome: 'refused' }
const UNKNOWN = { code: 'internal', outcome: 'unknown' }

test('the data of a reply reaches send, and onJoin of each listener', async () => {
  const log = []
  const chat = connect(ADDRESS)
  const room = chat.join('r', recorder(log))
  const socket = await accept()
  socket.emit({ type: 'ok', key: socket.expect('join'), data: 'topic' })
  assert.deepEqual([log, await startOf(chat)], [[['Join', 'topic']], ['topic']])
  for (const data of [{ id: 7 }, null, undefined]) {
    const sent = room.send(1)
    socket.emit({ type: 'ok', key: socket.expect('send', { data: 1 }), data })
    assert.deepEqual(await sent, data)
  }
})

test('each join has its parameters, and a function that fails or hangs is a failed attempt', async () => {
  const errors = []
  const answers = [() => assert.fail('no token'), () => new Promise(() => {}), () => 1, async () => 2]
  const chat = connect(ADDRESS)
  chat.join('r', { params: () => answers.shift()(), onError: ({ outcome, willRetry }) => errors.push([outcome, willRetry]) })
  const socket = await accept()
  await pass(14_000)
  socket.confirm('join', { params: 1 })
  assert.deepEqual(errors, Array(2).fill(['unsent', true]))
  socket.end()
  for (const params of [2, null]) {
    const next = await accept()
    await settle()
    next.confirm('join', { params })
    chat.join('r', { params: null })
    chat.join('r')
    next.end()
  }
})

test('parameters that come after a disconnect are not sent', async () => {
  const answers = []
  connect(ADDRESS).join('r', { params: () => new Promise(resolve => answers.push(resolve)) })
  ;(await accept()).end()
  const second = await accept()
  answers.forEach((resolve, index) => resolve(index))
  await settle()
  second.expect('join', { params: 1 })
})

test('each failed join is told, and repeated with a back-off unless it is refused for good', async () => {
  const log = []
  connect(ADDRESS).join('r', { ...recorder(log), onError: failure => log.push(failure) })
  const socket = await accept()
  for (const [retry, fields, ms] of [[true, REFUSED, 500], [false, UNKNOWN, 1000], [false, REFUSED, 0]]) {
    socket.refuse(socket.expect('join'), retry, fields)
    await pass(ms / 2 - 50)
    assert(!socket.sent.some(({ type }) => type === 'join'))
    await pass(ms / 2 + 50)
  }
  const failure = (fields, willRetry) => ({ message: 'no', ...fields, willRetry })
  assert.deepEqual(log, [failure(REFUSED, true), failure(UNKNOWN, true), failure(REFUSED, false), ['End', 'refused']])
})

test('a message is repeated only on retry, and is unknown if any attempt is', async () => {
  const { room, socket } = await joined()
  const cases = [
    [[UNKNOWN], { code: 'internal', outcome: 'unknown' }],
    [[REFUSED, REFUSED], { code: 'busy', outcome: 'refused' }],
    [[UNKNOWN, REFUSED], { code: 'busy', outcome: 'unknown' }],
  ]
  for (const [errors, expected] of cases) {
    const sent = assert.rejects(room.send(1), expected)
    for (const [index, fields] of errors.entries()) {
      socket.refuse(socket.expect('send', { data: 1 }), index < errors.length - 1, fields)
      await pass(1000)
    }
    await sent
    assert.deepEqual(socket.sent, [])
  }
})

test('a message that is refused for a whole minute has that outcome', async () => {
  const { room, socket } = await joined()
  const sent = assert.rejects(room.send(1), REFUSED)
  socket.send = text => queueMicrotask(() => socket.refuse(JSON.parse(text).key, true, REFUSED))
  socket.refuse(socket.expect('send', { data: 1 }), true, REFUSED)
  await pass(61_000, socket)
  await sent
})

/** Plays a server whose login ends at `expiry`, until the module sends a refresh. Returns that, with its second. */
async function nextRefresh(socket, expiry) {
  while (socket.sent.length === 0) {
    assert(monotonic < expiry, 'no refresh')
    socket.emit({ ...HEARTBEAT, expires_in: expiry - monotonic })
    await pass(1000)
  }
  const [request, ...others] = socket.sent.splice(0)
  assert.deepEqual([request.type, others], ['refresh', []])
  return { ...request, second: Math.floor(monotonic / 1000) }
}

test('a login is refreshed after half of its time, again and again', async () => {
  let count = 0
  const { socket } = await joined({ refresh: async () => `t${count++}` })
  const first = await nextRefresh(socket, 40_000)
  socket.emit({ ...HEARTBEAT, expires_in: 81_000 - monotonic }, { type: 'ok', key: first.key })
  const second = await nextRefresh(socket, 81_000)
  assert.deepEqual([first.token, first.second, second.token, second.second], ['t0', 21, 't1', 52])
  socket.emit(HEARTBEAT, { type: 'ok', key: second.key })
  await pass(60_000, socket)
  socket.emit({ ...HEARTBEAT, expires_in: 2 ** 38 })
  await pass(5000)
  assert.deepEqual([count, sockets.length], [2, 1])
})

test('a failed refresh is told, and repeated soon unless it is refused', async () => {
  const errors = []
  const answers = [() => assert.fail('offline'), () => new Promise(() => {})]
  const { socket } = await joined({ refresh: () => answers.shift()?.() ?? 't', onError: ({ outcome }) => errors.push(outcome) })
  const seconds = []
  for (const fields of [UNKNOWN, REFUSED, REFUSED]) {
    const { key, second } = await nextRefresh(socket, 100_000)
    socket.refuse(key, false, fields)
    seconds.push(second)
  }
  assert.deepEqual(errors, ['unsent', 'unsent', 'unknown', 'refused', 'refused'])
  assert(seconds[0] <= 64 && seconds[1] - seconds[0] <= 3 && seconds[2] - seconds[1] >= 16, `${seconds}`)
})

test('a token that comes after a disconnect is not sent', async () => {
  let answer
  const { socket } = await joined({ refresh: () => new Promise(resolve => (answer = resolve)) })
  socket.emit({ ...HEARTBEAT, expires_in: 2000 })
  await pass(2000)
  socket.end(1013)
  const second = await accept()
  second.confirm('join', { position: 'p0' })
  socket.isClosed = false
  answer('t')
  await settle()
  assert.deepEqual([socket.sent, second.sent], [[], []])
})

test('a server that announces final closes ends the connection with that frame, and with no code', async () => {
  const states = []
  const chat = connect(ADDRESS, { onState: (state, close) => states.push([state, close]) })
  for (const code of [1000, 1002, 1003, 1007, 1008, 1009, 4000]) {
    const socket = await nextAttempt()
    socket.emit({ ...HEARTBEAT, closing: true })
    socket.end(code)
    assert.equal(chat.state, 'reconnecting')
  }
  const socket = await nextAttempt()
  socket.emit({ ...HEARTBEAT, closing: true }, { type: 'closing', code: 4001, reason: 'bye' })
  socket.end(1006)
  await pass(20_000)
  assert.deepEqual([states.at(-1), sockets.length], [['closed', { code: 4001, reason: 'bye' }], 8])
})

test("before the first heartbeat, a gateway's 1000 or 1002 is not final", async () => {
  const chat = connect(ADDRESS)
  for (const [code, state] of [[1000, 'reconnecting'], [1002, 'reconnecting'], [4401, 'closed']]) {
    ;(await nextAttempt()).end(code)
    assert.equal(chat.state, state)
  }
})

test('an announced frame has another interval for each 16 KiB, and the next frame has none', async () => {
  const unhandled = []
  const first = await joined({ onUnhandled: frame => unhandled.push(frame) })
  first.socket.emit({ type: 'large', bytes: 64 << 10 })
  assert.deepEqual([await secondsUntilDropped(first.socket), unhandled], [92, []])
  first.chat.close()
  const { socket } = await joined()
  socket.emit({ type: 'large', bytes: 1 << 20 })
  await pass(100_000)
  socket.emit({ type: 'message', text: '' })
  assert.equal(await secondsUntilDropped(socket), 32)
})

test('without rooms, the notice of a gap waits for the reply to a ping, or for 10 s', async () => {
  const [gaps, unhandled] = [[], []]
  connect(ADDRESS, { onGap: () => gaps.push(monotonic), onUnhandled: frame => unhandled.push(frame) })
  let socket = await accept()
  assert.deepEqual(socket.sent, [])
  for (const [type, ms, expected] of [['ok', 5000, [5]], ['error', 5000, [5]], ['ok', 20_000, [10, 20]]]) {
    socket.end()
    socket = await accept()
    const start = monotonic
    await pass(ms, socket)
    socket.emit({ type, key: socket.expect('ping') })
    assert.deepEqual(gaps.splice(0).map(at => (at - start) / 1000), expected)
  }
  assert.deepEqual(unhandled, [])
})

test('bytes go out as base64, as they were at the call', async () => {
  const { room, socket } = await joined()
  const bytes = Uint8Array.of(0, 52, 50, 255)
  const sent = [bytes, bytes.buffer, new DataView(bytes.buffer, 1, 2), Buffer.from('42'), new Uint8Array()].map(room.send)
  bytes.fill(0)
  for (const base64 of ['ADQy/w==', 'ADQy/w==', 'NDI=', 'NDI=', '']) socket.confirm('send', { base64 })
  await Promise.all(sent)
  room.notify(Uint16Array.of(0x3232))
  assert.throws(() => room.notify(new Blob([])), { outcome: 'unsent' })
  assert.deepEqual(socket.sent, [{ type: 'send', room: 'r', base64: 'MjI=' }])
})

test('bytes inside a JSON value are refused, with advice', async () => {
  const { room, socket } = await joined()
  const refusal = { outcome: 'unsent', message: /in the field "say": send the bytes as a message of their own/ }
  for (const bytes of [new ArrayBuffer(2), Uint8Array.of(1), new DataView(new ArrayBuffer(2)), new Blob(['42'])]) {
    await assert.rejects(room.send({ list: [{ say: bytes }] }), refusal)
    assert.throws(() => room.notify({ say: bytes }), refusal)
  }
  assert.deepEqual(socket.sent, [])
  const sent = room.send({ say: null })
  socket.confirm('send', { data: { say: null } })
  await sent
})

test('a Blob keeps its place while it is read, and fails alone if it cannot be', async () => {
  const { room, socket } = await joined()
  let finish
  const slow = Object.assign(new Blob(['42']), { arrayBuffer: () => new Promise(resolve => (finish = resolve)) })
  const gone = Object.assign(new Blob(['42']), { arrayBuffer: () => Promise.reject(new Error('deleted')) })
  const outcomes = [slow, gone, 3].map(room.send).map(outcome)
  await pass(2000)
  assert.deepEqual(socket.sent, [])
  finish(Uint8Array.of(52, 50).buffer)
  await settle()
  socket.confirm('send', { base64: 'NDI=' })
  socket.confirm('send', { data: 3 })
  assert.deepEqual(await Promise.all(outcomes), ['confirmed', 'unsent', 'confirmed'])
})

test('the limit counts bytes as their base64, and a Blob before it is read', async () => {
  const { room, socket } = await joined()
  const most = 3 * Math.floor(((64 << 10) - JSON.stringify({ type: 'send', room: 'r', key: 'k'.repeat(32), base64: '' }).length) / 4)
  const unread = Object.assign(new Blob([new Uint8Array(most + 1)]), { arrayBuffer: () => reported.push('read') })
  for (const data of [new Uint8Array(most + 1), unread]) await assert.rejects(room.send(data), /limit is 65536/)
  room.send(new Uint8Array(most))
  assert.deepEqual([socket.sent.length, reported], [1, []])
})

test('a large message waits longer for its reply, but is not repeated after a minute', async () => {
  const data = 'x'.repeat(60_000)
  const { room, socket } = await joined()
  const sent = room.send(data)
  await pass(80_000, socket)
  socket.confirm('send', { data })
  await sent
  const failed = assert.rejects(room.send(data), { outcome: 'unknown' })
  await pass(80_000, socket)
  socket.end()
  const next = await accept()
  next.confirm('join', { position: 'p0' })
  await failed
  assert.deepEqual(next.sent, [])
})

test('a join whose parameters are too large is not repeated', async () => {
  const log = []
  const onError = ({ willRetry }) => log.push(willRetry)
  connect(ADDRESS).join('r', { params: 'x'.repeat(70_000), onError, onEnd: cause => log.push(cause) })
  await pass(5000, await accept())
  assert.deepEqual(log, [false, 'refused'])
})
