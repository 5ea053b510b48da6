// Drives `examples/rooms` with Chromium's `WebSocket`, Node's `ws` and Python's `websockets`, each directly and through
// the nginx block of the rooms guide: node websockets.mjs PATH_OF_SERVER_BINARY PATH_OF_PYTHON
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { fileURLToPath } from 'node:url'
import { WebSocket } from 'ws'
import { launch } from './browser.mjs'
import { startAsInGuide } from './nginx_process.mjs'
import { startRooms } from './rooms_cluster.mjs'
import { run } from './support.mjs'

/** Longer than nginx's `proxy_read_timeout` of 60 s, and than the 45 s after which the server closes a silent client. */
const IDLE_MS = 70_000

/** Runs in Chromium and in Node.js, so it uses nothing else of this file. `websockets_client.py` does the same. */
async function converse({ url, room, idleMs, Socket = WebSocket }) {
  const check = (actual, expected) => {
    const [got, wanted] = [actual, expected].map(value => JSON.stringify(value))
    if (got !== wanted) throw new Error(`${room}: got ${got.slice(0, 200)} instead of ${wanted.slice(0, 200)}`)
  }
  const open = async () => {
    const socket = new Socket(url)
    const frames = []
    socket.onmessage = ({ data }) => frames.push(JSON.parse(data))
    const closed = new Promise(resolve => (socket.onclose = ({ code, wasClean }) => resolve({ code, wasClean })))
    await new Promise((resolve, reject) => {
      socket.onopen = resolve
      socket.onerror = () => reject(new Error(`${room}: cannot connect`))
    })
    return { socket, frames, closed }
  }
  const sleep = ms => new Promise(resolve => setTimeout(resolve, ms))
  const { socket, frames, closed } = await open()
  const take = async type => {
    for (; ; await sleep(10)) {
      const index = frames.findIndex(frame => frame.type === type || frame.type === 'error')
      if (index >= 0) return frames.splice(index, 1)[0]
      if (socket.readyState !== Socket.OPEN) check(await closed, type)
    }
  }
  let count = 0
  const say = async (text, send = message => socket.send(message)) => {
    const key = `${count++}`
    send(JSON.stringify({ type: 'send', room, key, data: { say: text } }))
    check(await take('ok'), { type: 'ok', key })
    check((await take('history')).data.text, text)
  }
  const encode = text => new TextEncoder().encode(text)

  socket.send(JSON.stringify({ type: 'join', room, key: 'join' }))
  check(await take('ok'), { type: 'ok', key: 'join' })
  await say('plain')
  await say('binary é', message => socket.send(encode(message)))
  // The request has exactly 64 KiB. Its event is longer, and needs a frame with a 64-bit length.
  const overhead = JSON.stringify({ type: 'send', room, key: '0', data: { say: '' } }).length
  await say('x'.repeat((64 << 10) - overhead))
  // A page cannot choose its fragments.
  if (socket.ping) {
    await say('fragments 🦀', message => {
      const bytes = encode(message)
      for (const [index, byte] of bytes.entries()) {
        socket.send(Uint8Array.of(byte), { binary: false, fin: index === bytes.length - 1 })
        if (index === 5) socket.ping('between fragments')
      }
    })
  }

  // Chromium fragments a message of this size by itself.
  const oversized = await open()
  oversized.socket.send('x'.repeat(1 << 20))
  check((await oversized.closed).code, 1009)

  await sleep(idleMs)
  await say('after the silence')
  check(frames.filter(({ type }) => type === 'heartbeat').length >= 4, true)
  socket.close(1000)
  check(await closed, { code: 1000, wasClean: true })
  return count
}

run('websockets', async () => {
  assert(process.argv[3], 'pass the path of a Python that has websockets')
  const [browser, nodes] = await Promise.all([launch(), startRooms()])
  const routes = { directly: nodes[0], 'through nginx': await startAsInGuide(nodes) }
  const clients = {
    async Chromium(options, http) {
      const page = await browser.newPage()
      await page.goto(`http://${http}/started`)
      return page.evaluate(converse, options)
    },
    ws: options => converse({ ...options, Socket: WebSocket }),
    async Python({ url, room, idleMs }) {
      const script = fileURLToPath(new URL('websockets_client.py', import.meta.url))
      const child = spawn(process.argv[3], [script, url, room, idleMs / 1000], { stdio: ['ignore', 'pipe', 'inherit'] })
      process.on('exit', () => child.kill('SIGKILL'))
      let output = ''
      child.stdout.on('data', text => (output += text))
      assert.deepEqual(await once(child, 'close'), [0, null], room)
      return Number(output)
    },
  }
  const counts = []
  for (const [client, drive] of Object.entries(clients)) {
    for (const [route, { http }] of Object.entries(routes)) {
      const options = { url: `ws://${http}/socket/${client}`, room: `room:${client} ${route}`, idleMs: IDLE_MS }
      counts.push(drive(options, http).then(count => [`from ${client} ${route}`, count]))
    }
  }
  const result = Object.fromEntries(await Promise.all(counts))
  await browser.close()
  return result
})
