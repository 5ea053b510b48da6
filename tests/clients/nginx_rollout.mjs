// Rolls `examples/rooms` behind the nginx block of the rooms guide: node nginx_rollout.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { WebSocket } from 'ws'
import { connect } from '../../src/websocket/browser/muster.js'
import { startAsInGuide } from './nginx_process.mjs'
import { start, startRooms, untilSettled } from './rooms_cluster.mjs'
import { range, request, run, until } from './support.mjs'
import { TOKEN_SECRET_FILE, tokenOf } from './tokens.mjs'

const USERS = 60

run('rollout behind nginx', async () => {
  const nodes = await startRooms({ TOKEN_SECRET_FILE })
  const nginx = await startAsInGuide(nodes)
  const site = nginx.http.replace('127.0.0.1', 'chat.test')
  globalThis.WebSocket = class extends WebSocket {
    constructor(url) {
      super(url, { origin: `http://${site}`, headers: { host: site } })
    }
  }
  const users = range(USERS).map(number => {
    const name = `user${number}`
    const chat = connect(`ws://${nginx.http}/socket/${name}?token=${tokenOf(name)}`)
    const texts = []
    return { chat, texts, room: chat.join('room:lobby', { onMessage: ({ text }) => texts.push(text) }) }
  })
  const untilConnected = () => until('all users', () => users.every(({ chat }) => chat.state === 'connected'))
  const probe = async () => {
    for (const _turn of nodes) assert.equal((await request(`http://${nginx.http}/live`)).status, 200)
  }
  await untilConnected()
  await users[0].room.send({ say: 'before' })

  for (const node of nodes) {
    node.child.kill('SIGTERM')
    assert.deepEqual(await once(node.child, 'exit'), [0, null])
    // So that nginx meets each node while it is down, whenever the users reconnect.
    await probe()
    start(node, nodes)
    await untilSettled(nodes)
  }
  const rolledAt = performance.now()
  await probe()
  await untilConnected()
  const backAfter = Math.round(performance.now() - rolledAt)
  assert.doesNotMatch(nginx.log(), /no live upstreams/)

  await users[0].room.send({ say: 'after' })
  await until('the last message', () => users.every(({ texts }) => texts.includes('after')))
  for (const { texts } of users) assert.deepEqual(texts, ['before', 'after'])
  return { users: USERS, 'ms from the end of the rollout until all were back': backAfter }
})
