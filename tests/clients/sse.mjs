// Drives `examples/sse.rs` with Chromium's `EventSource`: node sse.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { once } from 'node:events'
import net from 'node:net'
import { setTimeout as sleep } from 'node:timers/promises'
import { launch } from './browser.mjs'
import { data, openSource, post, publish, startPages } from './event_source.mjs'
import { kill, range, run, startBalancer, startCluster, startServer, until, untilStarted } from './support.mjs'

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
  return openSource(page, `/rooms/${room}`)
}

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

/** Checks which pages may follow and publish. */
async function origins(browser) {
  const port = await startPages()
  const node = await startServer('origins', { ORIGINS: `https://Other.test:443, http://listed.test:${port}/` })
  await untilStarted([node])
  const url = `http://${node.http}/rooms/origins`
  const open = async host => {
    const page = await browser.newPage()
    await page.goto(`http://${host}:${port}/`)
    return page
  }
  const send = (page, options) => page.evaluate(async ([url, options]) => (await fetch(url, options)).status, [url, { method: 'POST', ...options }])

  // A browser sends this request without a preflight, so only the server can stop it.
  const all = await openSource(await open('127.0.0.1'), url)
  const foreign = await open('foreign.test')
  await send(foreign, { body: 'foreign', mode: 'no-cors' })
  await assert.rejects(foreign.evaluate(url => fetch(url), url))
  const listed = await open('listed.test')
  const withCookies = await openSource(listed, url, { withCredentials: true })
  assert.equal(await send(listed, { body: 'listed', headers: { 'Idempotency-Key': '1' } }), 200)
  for (const events of [all, withCookies]) assert.deepEqual(data(await events('message', 1)), ['listed'])

  const cases = [
    [{ Origin: 'https://other.test' }, 200],
    // A page behind the same HTTPS proxy.
    [{ Origin: 'https://app.test', 'Sec-Fetch-Site': 'same-origin' }, 200],
    [{ Origin: 'https://app.test', 'Sec-Fetch-Site': 'same-site' }, 403],
    [{ Origin: 'http://localhost.foreign.test' }, 403],
    [{ Origin: 'null' }, 403],
  ]
  for (const [headers, status] of cases) assert.equal((await post(node, 'other', '', headers)).status, status, headers.Origin)
  await kill(node)
  return 3 + cases.length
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
  const launched = launch()
  const [browser, nodes] = await Promise.all([launched.then(chromium => chromium.newContext()), startCluster()])
  const counts = { payloads: await payloads(browser, nodes), 'resets announced': await resets(browser, nodes) }
  counts.origins = await origins(browser)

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
  await (await launched).close()
  await stalledReader()
  return { published, 'received in order': logs.flat().length, resumptions: moved, ...counts }
})
