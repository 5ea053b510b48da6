// Drives `examples/phoenix` with the `phoenix` package: node phoenix.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { isDeepStrictEqual } from 'node:util'
import { Presence, Socket } from 'phoenix'
import { WebSocket } from 'ws'
import { checkBrowser } from './phoenix_browser.mjs'
import {
  ERROR, WATCHDOG, checkBadFrames, failOver, range, rawSocket, run, startBalancer, startCluster, startServer,
  startTraffic, until, untilStarted,
} from './support.mjs'

const settle = push =>
  new Promise(resolve => {
    for (const status of ['ok', 'error', 'timeout']) push.receive(status, body => resolve({ status, ...body }))
  })

async function join({ http }, topic, name, rejoinMs = 50) {
  const options = { transport: WebSocket, timeout: WATCHDOG, rejoinAfterMs: () => rejoinMs }
  const socket = new Socket(`ws://${http}/socket`, options)
  socket.connect()
  const channel = socket.channel(topic, { config: { presence: { key: name } } })
  const presence = new Presence(channel)
  const member = {
    name, socket, channel, presence, log: [], errors: 0,
    isJoined: () => channel.isJoined(),
    push: (event, payload) => settle(channel.push(event, payload)),
    /** One key for each entry. */
    online: () => presence.list((key, { metas }) => metas.map(() => key)).flat().sort(),
  }
  channel.on('say', payload => member.log.push(payload))
  channel.onError(() => (member.errors++, member.log.push(ERROR)))
  assert.equal((await settle(channel.join())).status, 'ok')
  return member
}

const untilOnline = (members, keys) =>
  until(`exactly ${keys} online`, () => members.every(member => isDeepStrictEqual(member.online(), keys)))

async function pushesAndPresence([a, b]) {
  const [ada, bob] = [await join(a, 'room:é', 'ada'), await join(b, 'room:é', 'bob')]
  await new Promise(resolve => ada.socket.ping(resolve))
  const payloads = [{ text: 'é\n"', float: 0.1 + 0.2 }, Uint8Array.of(0, 91, 255).buffer]
  for (const payload of payloads) assert.equal((await ada.push('say', payload)).status, 'ok')
  await until('both payloads', () => ada.log.length === 2 && bob.log.length === 2)
  assert.deepEqual([ada.log, bob.log], [payloads, payloads])
  for (const event of ['phx_close', 'presence_diff']) assert.match((await ada.push(event, {})).reason, /reserved/)

  await untilOnline([ada, bob], ['ada', 'bob'])
  const track = payload => ada.push('presence', { event: 'track', payload })
  const refs = new Set()
  for (const step of range(5)) {
    await track({ step, phx_ref: 'chosen by the client' })
    await until(`update ${step}`, () => bob.presence.state.ada?.metas.at(-1).step === step)
    assert.deepEqual(bob.online(), ['ada', 'bob'])
    refs.add(bob.presence.state.ada.metas[0].phx_ref)
  }
  assert.equal(refs.size, 5)
  assert.match((await track({ text: 'x'.repeat(9000) })).reason, /at most 8192/)

  const tab = await join(b, 'room:é', 'ada')
  await untilOnline([ada, bob, tab], ['ada', 'ada', 'bob'])
  // The pushes before a leave and a disconnect still arrive.
  for (const number of range(200)) tab.channel.push('say', { number })
  tab.channel.leave()
  tab.socket.disconnect()
  await until('the last pushes', () => bob.log.length === 202)
  assert.deepEqual(bob.log.slice(2).map(it => it.number), range(200))
  await untilOnline([ada, bob], ['ada', 'bob'])
  ada.channel.leave()
  await untilOnline([bob], ['bob'])
  for (const member of [ada, bob]) member.socket.disconnect()
}

async function limits([a]) {
  const witness = await join(a, 'room:limits', 'witness')
  const closed = await checkBadFrames(a, [
    ['hello', 1007, /malformed frame: expected value/],
    ['[null,"1","room:limits","say"]', 1007, /invalid length 4/],
    [JSON.stringify('é'.repeat(200)), 1007, /invalid type: string/],
    [Buffer.of(0xff), 1002, /UTF-8/, { binary: false }],
    [Buffer.of(), 1007, /kind 0 or 3/],
    [Buffer.of(0, 1, 1, 200, 1, 49), 1007, /longer than the frame/],
    ['x'.repeat((256 << 10) + 1), 1009, /at most 262144 bytes/],
  ])

  const raw = await rawSocket(a)
  const ask = async (joinRef, ref, ...rest) => {
    raw.send(joinRef, ref, ...rest)
    return (await until(`reply ${ref}`, () => raw.frames.find(it => it[1] === ref && it[3] === 'phx_reply')))[4]
  }
  assert.equal((await ask('0', 'early', 'room:limits', 'say', {})).response.reason, 'unmatched topic')
  assert.match((await ask('0', 'long', 'x'.repeat(256), 'phx_join', {})).response.reason, /at most 255/)
  const joins = await Promise.all(range(101).map(n => ask(`${n}`, `${n}`, `many:${n}`, 'phx_join', {})))
  assert.equal(joins.filter(reply => reply.status === 'ok').length, 100)
  assert.match(joins[100].response.reason, /at most 100 topics/)
  assert.equal((await ask('old', 'stale', 'many:0', 'say', {})).response.reason, 'unmatched topic')
  await ask('0', 'leave', 'many:0', 'phx_leave', {})
  const config = { presence: { key: 'stuck' } }
  assert.equal((await ask('again', 'again', 'room:limits', 'phx_join', { config })).status, 'ok')

  // A client that stops reading is disconnected, while the other member receives everything.
  await untilOnline([witness], ['stuck', 'witness'])
  raw.ws.pause()
  let sent = 0
  await until('the end of the stuck client', async () => {
    assert.equal((await witness.push('say', new ArrayBuffer(200_000))).status, 'ok')
    return ++sent && witness.online().length === 1
  })
  await until("the witness's messages", () => witness.log.length === sent)
  assert.equal(witness.errors, 0)
  witness.socket.disconnect()

  const refusal = async (vsn, origin) => {
    const [error] = await once(new WebSocket(`ws://${a.http}/socket/websocket?vsn=${vsn}`, { origin }), 'error')
    return error.message
  }
  assert.match(await refusal('3.0.0'), /400/)
  assert.match(await refusal('2.0.0', 'https://elsewhere.invalid'), /403/)
  return closed
}

/** The leave delay, here an hour, applies only to a lost connection. */
async function leaves() {
  const node = await startServer('delaying', { LEAVE_DELAY_MS: '3600000' })
  await untilStarted([node])
  const [ada, bob, cy, dee] = await Promise.all(['ada', 'bob', 'cy', 'dee'].map(name => join(node, 'room', name)))
  await untilOnline([ada], ['ada', 'bob', 'cy', 'dee'])
  await new Promise(resolve => bob.socket.disconnect(resolve))
  cy.channel.leave()
  await dee.push('presence', { event: 'untrack' })
  await untilOnline([ada], ['ada', 'bob'])
  for (const member of [ada, cy, dee]) member.socket.disconnect()
}

/** A silent client and a stop each close the socket, with a reason. */
async function closes(survivor) {
  const alone = await startServer('alone', { IDLE_TIMEOUT_MS: '200' })
  await untilStarted([alone])
  const [silent, last] = [await rawSocket(alone), await rawSocket(survivor)]
  survivor.child.kill('SIGTERM')
  assert.deepEqual(await until('the idle timeout', () => silent.closed), { code: 1008, reason: 'no heartbeat' })
  assert.deepEqual(await until('the stop', () => last.closed), { code: 1012, reason: 'the server is stopping' })
}

run('phoenix', async () => {
  await checkBrowser()
  const nodes = await startCluster({ SEND_TIMEOUT_MS: '1000', LEAVE_DELAY_MS: '300' })
  await pushesAndPresence(nodes)
  await leaves()
  const badFrames = await limits(nodes)

  const [a, b, c] = nodes
  const [balancer, deadEnd] = [await startBalancer(c), await startBalancer(c)]
  // Bob rejoins later than Ada, so that she sends while his channel is errored.
  const members = [await join(a, 'room:1', 'ada'), await join(b, 'room:1', 'bob', 800), await join(balancer, 'room:1', 'cy')]
  await join(deadEnd, 'room:1', 'ghost')
  deadEnd.route(null)
  await untilOnline(members, ['ada', 'bob', 'cy', 'ghost'])
  assert.equal((await members[0].push('presence', { event: 'track', payload: { mood: 'calm' } })).status, 'ok')
  const traffics = members.map(member => startTraffic(member, async it => (await member.push('say', it)).status === 'ok'))
  const counts = await failOver({ members, traffics, doomed: c, balancer, survivor: a })
  await untilOnline(members, ['ada', 'bob', 'cy'])
  for (const { presence } of members) assert.equal(presence.state.ada.metas[0].mood, 'calm')
  const online = members[0].online().length

  for (const member of members) member.socket.disconnect()
  await closes(b)
  return { ...counts, 'of 4 online': online, 'bad frames': badFrames }
})
