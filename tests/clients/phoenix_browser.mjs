// Drives `examples/phoenix` with phoenix.js in Chromium, for `phoenix.mjs`. A browser checks the handshake more strictly
// than the package `ws`.
/* global Phoenix, log, presence, room */
import assert from 'node:assert/strict'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { launch } from './browser.mjs'
import { kill, request, startServer, until, untilStarted } from './support.mjs'

/** Its base64 has a plus sign and would have padding. */
const TOKEN = 'ada>>>.'

async function startWithTokens(tokens) {
  const folder = mkdtempSync(join(tmpdir(), 'muster-tokens-'))
  try {
    writeFileSync(join(folder, 'tokens.json'), JSON.stringify(tokens))
    return await startServer('guarded', { TOKENS_FILE: join(folder, 'tokens.json') })
  } finally {
    rmSync(folder, { recursive: true })
  }
}

/** Runs in the page. Resolves to "ok", or to the reason of the failure. */
function joinRoom([authToken, key]) {
  const socket = new Phoenix.Socket('/socket', { authToken })
  socket.connect()
  window.room = socket.channel('room:1', { config: { presence: { key } } })
  window.presence = new Phoenix.Presence(room)
  window.log = []
  room.on('say', payload => log.push(payload))
  return new Promise(resolve => {
    const fail = reason => (resolve(reason), socket.disconnect())
    socket.onError(() => fail('the handshake failed'))
    room.join().receive('ok', () => resolve('ok')).receive('error', ({ reason }) => fail(reason))
  })
}

export async function checkBrowser() {
  const node = await startWithTokens({ [TOKEN]: { key: 'ada' }, backend: {} })
  const browser = await launch()
  await untilStarted([node])
  const page = await browser.newPage()
  await page.goto(`http://${node.http}/started`)
  await page.addScriptTag({ path: fileURLToPath(new URL('node_modules/phoenix/priv/static/phoenix.js', import.meta.url)) })

  assert.equal(await page.evaluate(joinRoom, ['wrong', 'ada']), 'the token is unknown')
  assert.equal(await page.evaluate(joinRoom, [TOKEN, 'bob']), 'the token may not use this presence key')
  assert.equal(await page.evaluate(joinRoom, [TOKEN, 'ada']), 'ok')
  await until('the own entry', () => page.evaluate(() => 'ada' in presence.state))

  // The long payload arrives in websocket fragments.
  const pushed = { text: '€'.repeat(20_000) }
  await page.evaluate(payload => new Promise(resolve => room.push('say', payload).receive('ok', resolve)), pushed)
  const body = JSON.stringify({ messages: [{ topic: 'room:1', event: 'say', payload: { by: 'HTTP' } }] })
  const headers = { authorization: 'Bearer backend' }
  assert.equal((await request(`http://${node.http}/api/broadcast`, { method: 'POST', body, headers })).status, 202)
  await until('both broadcasts', () => page.evaluate(() => log.length === 2))
  assert.deepEqual(await page.evaluate(() => log), [pushed, { by: 'HTTP' }])

  await Promise.all([browser.close(), kill(node)])
  console.log('phoenix.js in Chromium: passed: authToken, 2 refusals, presence, a push and a POST')
}
