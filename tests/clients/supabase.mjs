// Drives `examples/phoenix` with `@supabase/realtime-js`: node supabase.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { isDeepStrictEqual } from 'node:util'
import { RealtimeClient } from '@supabase/realtime-js'
import { WebSocket } from 'ws'
import { checkSupabaseJs } from './supabase_js.mjs'
import {
  ERROR, WATCHDOG, checkBadFrames, failOver, range, request, run, startBalancer, startCluster, startTraffic, until,
  untilStarted, whileFrozen,
} from './support.mjs'

const BYTES = Uint8Array.of(0, 91, 255).buffer
const ACK = { broadcast: { ack: true } }

const connect = ({ http }) =>
  new RealtimeClient(`ws://${http}/realtime/v1`, { transport: WebSocket, timeout: WATCHDOG, params: { apikey: 'unchecked' } })

/** Joins a channel. With a presence key, it tracks itself after every join, as applications do. */
async function join(client, topic, config = {}) {
  const channel = client.channel(topic, { config })
  const member = {
    name: config.presence?.key, client, channel, log: [], messages: [], errors: 0,
    isJoined: () => channel.state === 'joined',
    say: (payload, persist) => channel.send({ type: 'broadcast', event: 'say', payload, persist }),
    /** One key for each entry. */
    online: () => Object.entries(channel.presenceState()).flatMap(([key, metas]) => metas.map(() => key)).sort(),
  }
  channel.on('broadcast', { event: 'say' }, message => (member.log.push(message.payload), member.messages.push(message)))
  if (member.name) channel.on('presence', { event: 'sync' }, () => {})
  await new Promise((resolve, reject) =>
    channel.subscribe((status, error) => {
      if (status === 'SUBSCRIBED') return resolve(member.name && channel.track({}))
      member.errors++
      member.log.push(ERROR)
      reject(error)
    }),
  )
  return member
}

async function untilLog(member, payloads) {
  await until(`${payloads.length} broadcasts`, () => member.log.length >= payloads.length)
  assert.deepEqual(member.log, payloads)
}

const untilOnline = (members, keys) =>
  until(`exactly ${keys} online`, () => members.every(member => isDeepStrictEqual(member.online(), keys)))

async function broadcasts([a, b, c]) {
  const quiet = await join(connect(a), 'é/1', ACK)
  const echo = await join(connect(b), 'é/1', { broadcast: { self: true } })
  const hidden = await join(connect(b), 'é/1', { private: true })
  const sent = [{ text: 'é\n"', float: 0.1 + 0.2 }, BYTES]
  for (const payload of sent) assert.equal(await quiet.say(payload), 'ok')
  await echo.say('echo')
  await untilLog(echo, [...sent, 'echo'])

  // Without a socket, `send` posts a batch and `httpSend` a single broadcast.
  const poster = connect(c)
  poster.hasLogger = () => true
  const channel = poster.channel('é/1')
  assert.equal(await channel.send({ type: 'broadcast', event: 'say', payload: { by: 'batch' } }), 'ok')
  for (const payload of sent) await channel.httpSend('say', payload)
  await untilLog(quiet, ['echo', { by: 'batch' }, ...sent])

  const post = (body, headers) => request(`http://${c.http}/api/broadcast`, { method: 'POST', body, headers })
  const batch = (...items) => JSON.stringify({ messages: items.map(it => ({ topic: 'é/1', event: 'say', ...it })) })
  assert.equal((await post('{')).status, 400)
  assert.equal((await post(batch({ payload: 'never sent' }, { event: 'x'.repeat(256) }))).status, 400)
  assert.equal((await post(batch({ payload: 'never sent' }), { origin: 'https://elsewhere.invalid' })).status, 403)
  assert.equal((await post(batch({ payload: 'x'.repeat(256 << 10) }))).status, 413)
  const origin = 'http://localhost:5173'
  const accepted = await post(batch({ payload: 'private', private: true }, { payload: 'last' }), { origin })
  assert.deepEqual([accepted.status, accepted.headers.get('access-control-allow-origin')], [202, origin])
  await untilLog(hidden, ['private'])

  const closed = await checkBadFrames(a, [
    [Buffer.of(3, 0, 0), 1007, /kind 0 or 3/],
    [Buffer.of(3, 0, 0, 0, 0, 0, 2), 1007, /kind 0 or 3/],
    [Buffer.of(3, 0, 0, 9, 0, 0, 1), 1007, /longer than the frame/],
    [Buffer.of(3, 0, 0, 1, 0, 0, 0, 0xff), 1007, /utf-8/],
    [Buffer.from('\x03\0\0\x01\x01\0\x01te1}],["'), 1007, /invalid JSON/],
    [Buffer.alloc((256 << 10) + 1, 3), 1009, /at most 262144 bytes/],
  ])
  await quiet.say('still open')
  await untilLog(quiet, ['echo', { by: 'batch' }, ...sent, 'last'])
  await untilLog(echo, [...sent, 'echo', { by: 'batch' }, ...sent, 'last', 'still open'])

  const changes = quiet.client.channel('table').on('postgres_changes', { event: '*', schema: 'public' }, () => {})
  assert.match((await new Promise(resolve => changes.subscribe((_, error) => resolve(error)))).message, /no postgres/)
  await Promise.all([quiet, echo, hidden].map(member => member.client.removeAllChannels()))
  return closed
}

async function presence([a, b]) {
  const ada = await join(connect(a), 'who', { presence: { key: 'ada' } })
  const bob = await join(connect(b), 'who', { presence: { key: 'bob' } })
  const unnamed = await join(connect(a), 'who')
  await untilOnline([ada, bob], ['ada', 'bob'])
  for (const step of range(5)) {
    assert.equal(await ada.channel.track({ step }), 'ok')
    await until(`update ${step}`, () => bob.channel.presenceState().ada?.at(-1).step === step)
    assert.deepEqual(bob.online(), ['ada', 'bob'])
  }
  assert.equal(await ada.channel.track({ text: 'x'.repeat(9000) }), 'error')
  assert.equal(await unnamed.channel.track({}), 'ok')
  await until('an entry with a generated key', () => bob.online().length === 3)
  assert.deepEqual(unnamed.online(), [])
  await Promise.all([ada.channel.untrack(), unnamed.client.removeAllChannels()])
  await untilOnline([ada, bob], ['bob'])
  await Promise.all([ada, bob].map(member => member.client.removeAllChannels()))
}

async function replay([a, b, c]) {
  const writer = await join(connect(a), 'log', { ...ACK, private: true })
  assert.equal(await writer.say('too old', true), 'ok')
  const since = Date.now() + 1
  await until('the next millisecond', () => Date.now() >= since)
  for (const number of range(30)) assert.equal(await writer.say(number + 1, true), 'ok')
  assert.equal(await writer.say(BYTES, { ttl: 600 }), 'ok')
  assert.equal(await writer.say('not stored'), 'ok')
  for (const _ of range(30)) assert.equal(await writer.say('expired', { ttl: 0 }), 'ok')
  const poster = connect(c).channel('log', { config: { private: true } })
  await poster.httpSend('say', 'posted', { persist: { ttl: 600 } })

  const stored = [...range(30).map(number => number + 1), BYTES, 'posted']
  const read = limit => join(connect(b), 'log', { private: true, broadcast: { replay: { since, limit } } })
  const readers = [[await read(100), 32], [await read(undefined), 25], [await read(2), 2]]
  await poster.httpSend('say', 'live', { persist: true })
  for (const [reader, count] of readers) {
    await untilLog(reader, [...stored.slice(-count), 'live'])
    assert.deepEqual(reader.messages.map(it => it.meta.replayed), [...Array(count).fill(true), undefined])
    assert.equal(new Set(reader.messages.map(it => it.meta.id)).size, count + 1)
    await reader.client.removeAllChannels()
  }
  await untilLog(writer, ['posted', 'live'])

  // A write needs a second node, so it waits. The socket's heartbeats do not.
  let [write, written, beats] = [null, false, 0]
  writer.client.onHeartbeat(status => (beats += status === 'ok'))
  await whileFrozen([b, c], async () => {
    write = writer.say('slow', true).finally(() => (written = true))
    await writer.client.sendHeartbeat()
    await until('a heartbeat', () => beats)
    assert(!written, 'the heartbeat waited for the write')
  })
  assert.equal(await write, 'ok')
  await writer.client.removeAllChannels()
  await untilStarted([a, b, c])
}

run('supabase', async () => {
  await checkSupabaseJs()
  const nodes = await startCluster({ LEAVE_DELAY_MS: '300' })
  const badFrames = await broadcasts(nodes)
  await presence(nodes)
  await replay(nodes)

  // Each client is in a public channel with presence, and in a private one whose broadcasts are stored.
  const [a, b, c] = nodes
  const [balancer, deadEnd] = [await startBalancer(c), await startBalancer(c)]
  const [members, readers] = [[], []]
  const broadcast = { ack: true, self: true }
  for (const [node, key] of [[a, 'ada'], [b, 'bob'], [balancer, 'cy']]) {
    const client = connect(node)
    members.push(await join(client, 'room', { broadcast, presence: { key } }))
    const config = { private: true, broadcast: { ...broadcast, replay: { since: Date.now(), limit: 1000 } } }
    readers.push(Object.assign(await join(client, 'stored', config), { name: key }))
  }
  await join(connect(deadEnd), 'room', { presence: { key: 'ghost' } })
  deadEnd.route(null)
  await untilOnline(members, ['ada', 'bob', 'cy', 'ghost'])

  const traffics = members.map(member => startTraffic(member, async it => (await member.say(it)) === 'ok'))
  const writes = readers.map(reader => startTraffic(reader, async it => (await reader.say(it, true)) === 'ok', 100))
  const whileAway = async () => {
    const acked = writes[0].acked.length
    await until('writes without the moving client', () => writes[0].acked.length >= acked + 5)
  }
  const counts = await failOver({ members, traffics, doomed: c, balancer, survivor: a, whileAway })
  await Promise.all(writes.map(traffic => traffic.stop()))
  await untilOnline(members, ['ada', 'bob', 'cy'])

  // A rejoin replays from the same time, so a client drops the ids that it knows. All then have the same sequence.
  const firsts = ({ messages }) => messages.filter((it, index) => messages.findIndex(({ meta }) => meta.id === it.meta.id) === index)
  const sequence = reader => firsts(reader).map(({ payload }) => `${payload.from} ${payload.number}`)
  const stored = writes.flatMap(({ name, acked }) => acked.map(number => `${name} ${number}`))
  await until('every stored broadcast, in one order', () => {
    const [first, ...others] = readers.map(sequence)
    return stored.every(it => first.includes(it)) && others.every(other => isDeepStrictEqual(other, first))
  })
  assert.equal(new Set(sequence(readers[0])).size, sequence(readers[0]).length)
  const caughtUp = firsts(readers[2]).filter(it => it.meta.replayed).length
  assert(caughtUp >= 4, `the moved client caught up on only ${caughtUp}`)
  return {
    ...counts,
    'stored and received by all': stored.length,
    'caught up by replay': caughtUp,
    'of 4 online': members[0].online().length,
    'bad frames': badFrames,
  }
})
