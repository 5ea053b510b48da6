// Drives `examples/sse.rs` with Chromium's `EventSource`: node sse.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { execSync } from 'node:child_process'
import { once } from 'node:events'
import net from 'node:net'
import { setTimeout as sleep } from 'node:timers/promises'
import { chromium } from 'playwright-core'
import { kill, range, request, run, startBalancer, startCluster, startServer, until, untilStarted } from './support.mjs'

const post = ({ http }, room, body, headers) => request(`http://${http}/rooms/${room}`, { method: 'POST', body, headers })

async function publish(...args) {
  const { status, text } = await post(...args)
  assert.equal(status, 200, text)
  return text
}

/** One page for each origin. Chromium gives an origin at most six connections. */
const pages = new Map()

/** Opens an `EventSource`, and waits for its first event. Returns a function that waits for its events. */
async function follow(browser, { http }, room, lastEventId) {
  if (!pages.has(http)) {
    pages.set(http, await browser.newPage())
    await pages.get(http).goto(`http://${http}/started`)
  }
  const page = pages.get(http)
  await page.setExtraHTTPHeaders(lastEventId ? { 'Last-Event-ID': lastEventId } : {})
  const log = await page.evaluateHandle(room => {
    const [source, log] = [new EventSource(`/rooms/${room}`), []]
    for (const name of ['subscribed', 'message', 'reset']) {
      source.addEventListener(name, ({ type, data, lastEventId: id }) => log.push({ type, data: data.slice(0, 99), id }))
    }
    return log
  }, room)
  const events = (type, count = 0) =>
    until(`${count} events in ${room} (${type ?? 'any type'})`, async () => {
      const found = JSON.parse(await log.evaluate(log => JSON.stringify(log))).filter(it => !type || it.type === type)
      return found.length >= count && found
    })
  await events(null, 1)
  return events
}

const data = events => events.map(event => event.data)

async function payloads(browser, [a, b]) {
  const events = await follow(browser, b, 'text')
  const texts = ['a\nb', 'a\r\nb', 'a\rb', '', '\n', ' é\n\nid: 1\nevent: reset\n', 'last']
  assert.equal((await post(a, 'text', Buffer.of(0xff))).status, 400)
  assert.equal((await post(a, 'text', 'x'.repeat((1 << 20) + 1))).status, 413)
  assert.equal((await post(a, 'x'.repeat(2000), 'text')).status, 400)
  const expected = []
  for (const text of texts) {
    expected.push({ type: 'message', data: text.replace(/\r\n?/g, '\n'), id: await publish(a, 'text', text) })
  }
  assert.deepEqual((await events(null, texts.length + 1)).slice(1), expected)
  return texts.length
}

async function resets(browser, [a, b]) {
  const [old, foreign] = [await publish(a, 'short', 'old'), await publish(a, 'other', 'foreign')]
  // A room retains 8 MiB.
  for (const _ of range(9)) await publish(a, 'short', 'x'.repeat(1 << 20))
  const cases = [['nonsense', 'invalid'], [foreign, 'invalid'], [old, 'trimmed']]
  for (const [id, cause] of cases) {
    const events = await follow(browser, b, 'short', id)
    const position = await publish(a, 'short', 'new')
    await until('the message after the reset', async () => (await events('message')).at(-1)?.id === position)
    assert.deepEqual(data(await events('reset')), [cause])
  }
  return cases.length
}

/** Publishes until the server has dropped a reader that takes no data. */
async function stalledReader() {
  const alone = await startServer('alone', { SEND_TIMEOUT_MS: '500' })
  await untilStarted([alone])
  const [host, port] = alone.http.split(':')
  const reader = net.connect({ host, port }).on('error', () => {})
  reader.write('GET /rooms/stalled HTTP/1.1\r\nHost: localhost\r\n\r\n')
  await once(reader, 'data')
  reader.pause()
  for (const _ of range(7)) await publish(alone, 'stalled', 'x'.repeat(1 << 20))
  // Only a write shows a paused socket that its peer has gone.
  await until('the end of the stalled reader', () => (reader.write('\r\n'), reader.destroyed))
  await kill(alone)
}

run('sse', async () => {
  // Playwright kills the browser when this process exits.
  const launch = chromium.launch({
    executablePath: execSync('command -v chromium || command -v chromium-browser || command -v google-chrome').toString().trim(),
    chromiumSandbox: process.getuid() !== 0,
    args: ['--disable-background-networking', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'],
  })
  const [browser, nodes] = await Promise.all([launch.then(it => it.newContext()), startCluster()])
  const counts = { payloads: await payloads(browser, nodes), 'resets announced': await resets(browser, nodes) }

  const [a, b, c] = nodes
  const balancer = await startBalancer(c)
  const readers = [await follow(browser, a, 'room'), await follow(browser, b, 'room'), await follow(browser, balancer, 'room')]
  // This one reconnects before it has received any message.
  const early = await follow(browser, balancer, 'quiet')

  // The writer on the killed node repeats its open request on a survivor, with the same idempotency key.
  let running = true
  const writers = nodes.map(node => ({ node, name: node.name, sent: 0 }))
  const writing = writers.map(async writer => {
    for (; running; writer.sent++, await sleep(10)) {
      const text = `${writer.name} ${writer.sent}`
      const send = () => publish(writer.node, 'room', text, { 'Idempotency-Key': text })
      await send().catch(error => {
        if (writer.node !== c || !c.child.killed) throw error
        writer.node = a
        return send()
      })
    }
  })
  const untilMore = async count => {
    const goals = writers.map(writer => writer.sent + count)
    await until(`${count} more messages of each writer`, () => writers.every((it, index) => it.sent >= goals[index]))
  }
  await untilMore(30)
  balancer.route(null)
  await kill(c)
  await untilMore(30)
  for (const number of range(3)) await publish(b, 'quiet', `${number}`)
  balancer.route(b)
  await readers[2]('subscribed', 2)
  await untilMore(30)
  running = false
  await Promise.all(writing)
  await publish(a, 'room', 'end')

  const published = writers.reduce((sum, writer) => sum + writer.sent, 1)
  const logs = await Promise.all(readers.map(events => events('message', published)))
  for (const [index, log] of logs.entries()) {
    assert.deepEqual(log, logs[0])
    assert.deepEqual([log.length, log.at(-1).data], [published, 'end'])
    assert.deepEqual(await readers[index]('reset'), [])
  }
  for (const { name, sent } of writers) {
    assert.deepEqual(data(logs[0]).filter(text => text.startsWith(`${name} `)), range(sent).map(number => `${name} ${number}`))
  }
  assert.deepEqual(data(await early('message', 3)), ['0', '1', '2'])

  balancer.route(a)
  b.child.kill('SIGTERM')
  await until('the drain', () => b.child.exitCode !== null || b.child.signalCode)
  assert.equal(b.child.exitCode, 0, `b has ended by ${b.child.signalCode}`)
  await publish(a, 'quiet', '3')
  assert.deepEqual([data(await early('message', 4)), await early('reset')], [['0', '1', '2', '3'], []])
  const moved = (await readers[2]('subscribed')).length - 1 + (await early('subscribed')).length - 1
  await (await launch).close()
  await stalledReader()
  return { published, 'received in order': logs.flat().length, resumptions: moved, ...counts }
})
