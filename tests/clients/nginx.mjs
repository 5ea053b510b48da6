// Follows `examples/sse.rs` through nginx with its default buffering: node nginx.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { launch } from './browser.mjs'
import { data, openSource, publish } from './event_source.mjs'
import { startNginx } from './nginx_process.mjs'
import { kill, range, run, startCluster } from './support.mjs'

run('nginx', async () => {
  const [browser, [a, b, c]] = await Promise.all([launch(), startCluster()])
  const nginx = await startNginx(c, b)
  const page = await browser.newPage()
  await page.goto(`http://${nginx.http}/started`)
  const events = await openSource(page, '/rooms/room')

  // Each message must arrive before the next is published, so none can wait for a buffer to fill.
  const texts = range(40).map(String)
  const times = []
  for (const [index, text] of texts.entries()) {
    if (index === texts.length / 2) await kill(c)
    const start = performance.now()
    await publish(index < texts.length / 2 ? nginx : a, 'room', text)
    await events('message', index + 1)
    times.push(performance.now() - start)
  }
  assert.deepEqual(data(await events('message')), texts)
  assert.deepEqual(await events('reset'), [])
  const resumptions = (await events('subscribed', 2)).length - 1
  await browser.close()
  const median = Math.round(times.sort((x, y) => x - y)[times.length / 2])
  return { 'received one by one': texts.length, 'ms from a post to its event (median)': median, resumptions }
})
