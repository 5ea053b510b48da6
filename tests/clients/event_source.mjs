// Shared by the drivers of `examples/sse.rs`: publishing, a server of pages, and a log of an `EventSource`'s events.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { createServer } from 'node:http'
import { request, until } from './support.mjs'

export const post = ({ http }, room, body, headers) => request(`http://${http}/rooms/${room}`, { method: 'POST', body, headers })

/** Publishes a message, and returns its position. */
export async function publish(...args) {
  const { status, text } = await post(...args)
  assert.equal(status, 200, text)
  return text
}

/** Starts a server of empty pages, and returns its port. */
export async function startPages() {
  const server = createServer((_, response) => response.setHeader('Content-Type', 'text/html').end('<title>page</title>'))
  await once(server.listen(0, '127.0.0.1'), 'listening')
  return server.address().port
}

/**
 * Opens an event source in `page`, and waits for its first event. `kind` is the name of its global constructor.
 * Returns a function that waits for a number of events of a type, and returns all of that type.
 */
export async function openSource(page, url, { kind = 'EventSource', ...options } = {}) {
  const log = await page.evaluateHandle(({ url, kind, options }) => {
    const source = new globalThis[kind](url, options)
    const log = []
    for (const name of ['subscribed', 'message', 'reset']) {
      source.addEventListener(name, ({ type, data, lastEventId: id }) => log.push({ type, data: data.slice(0, 99), id }))
    }
    return log
  }, { url, kind, options })
  const events = (type, count = 0) =>
    until(`${count} events of ${url} (${type ?? 'any type'})`, async () => {
      const found = JSON.parse(await log.evaluate(log => JSON.stringify(log))).filter(event => !type || event.type === type)
      return found.length >= count && found
    })
  await events(null, 1)
  return events
}

export const data = events => events.map(event => event.data)
