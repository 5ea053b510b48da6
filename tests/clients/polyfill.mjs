// Drives `examples/sse.rs` with `event-source-polyfill`, in a page on another port: node polyfill.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { launch } from './browser.mjs'
import { data, openSource, publish, startPages } from './event_source.mjs'
import { kill, range, run, startBalancer, startCluster } from './support.mjs'

run('EventSource polyfill', async () => {
  const [browser, [a, b, c], port] = await Promise.all([launch(), startCluster(), startPages()])
  const page = await browser.newPage()
  await page.goto(`http://127.0.0.1:${port}/`)
  await page.addScriptTag({ path: createRequire(import.meta.url).resolve('event-source-polyfill') })

  const balancer = await startBalancer(c)
  const url = `http://${balancer.http}/rooms/room`
  const kind = 'EventSourcePolyfill'
  const start = await publish(a, 'room', 'before')
  const readers = [
    await openSource(page, url, { kind }),
    // The header makes the browser send a preflight.
    await openSource(page, `${url}?token=1`, { kind, headers: { Authorization: 'Bearer any' } }),
    await openSource(page, url, { kind, lastEventIdQueryParameterName: 'evs_last_event_id' }),
    // The browser's own `EventSource` repeats this URL when it reconnects, with a newer id in the header.
    await openSource(page, `${url}?lastEventId=${encodeURIComponent(start)}`),
  ]

  const texts = range(30).map(String)
  for (const text of texts.slice(0, 10)) await publish(a, 'room', text)
  for (const events of readers) await events('message', 10)
  // The browser's own gives up if a connection is closed before its response, so the survivor takes over at once.
  balancer.route(b)
  await kill(c)
  for (const text of texts.slice(10, 20)) await publish(a, 'room', text)
  for (const events of readers) await events('subscribed', 2)
  for (const text of texts.slice(20)) await publish(a, 'room', text)
  for (const events of readers) {
    assert.deepEqual(data(await events('message', texts.length)), texts)
    assert.deepEqual(await events('reset'), [])
  }

  const invalid = await openSource(page, `http://${a.http}/rooms/room?lastEventId=nonsense`, { kind })
  assert.deepEqual(data(await invalid('reset')), ['invalid'])
  const empty = await openSource(page, `http://${a.http}/rooms/room?lastEventId=`, { kind })
  assert.deepEqual(await empty('reset'), [])

  const replayed = await openSource(page, `http://${a.http}/rooms/room?lastEventId=${encodeURIComponent(start)}`, { kind })
  assert.deepEqual(data(await replayed('message', texts.length)), texts)
  await browser.close()
  return { resumptions: readers.length + 1, 'received in order': (readers.length + 1) * texts.length }
})
