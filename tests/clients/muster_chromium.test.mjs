// The browser module in Chromium, against `examples/rooms` or a fake server: node muster_chromium.test.mjs PATH_OF_SERVER_BINARY
/* global connect, chat, log, listen, gaps, tokens */
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import net from 'node:net'
import { after, before, describe, test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'
import { isDeepStrictEqual } from 'node:util'
import { WebSocket, WebSocketServer } from 'ws'
import { launch } from './browser.mjs'
import { startSite } from './muster_site.mjs'
import { startRooms } from './rooms_cluster.mjs'
import { WATCHDOG, kill, range, until } from './support.mjs'
import { TOKEN_SECRET_FILE, tokenOf } from './tokens.mjs'

let browser, nodes

/** Passes a handshake and the client's later bytes to the real server, and returns the server's stream. */
function dial(request, client) {
  const [host, port] = nodes[0].http.split(':')
  const server = net.connect({ host, port, noDelay: true }).on('error', () => {})
  const headers = Object.entries(request.headers).map(([name, value]) => `${name}: ${value}\r\n`)
  server.write(`GET ${request.url} HTTP/1.1\r\n${headers.join('')}\r\n`)
  client.on('close', () => server.destroy()).pipe(server)
  return server
}

const forward = (request, client) => dial(request, client).pipe(client)

/** Copies 1.6 kB a second. */
async function trickle(from, to) {
  for await (const bytes of from) {
    for (let start = 0; start < bytes.length && to.writable; start += 800) {
      const part = bytes.subarray(start, start + 800)
      await sleep(part.length / 1.6)
      to.write(part)
    }
  }
  to.end()
}

/** Opens a page with `connect`, and with `listen`, which joins a room of the example and records what it is told. */
async function openPage(t, site, path = '/') {
  const page = await browser.newPage()
  t.after(() => page.close())
  await page.goto(`http://${site.http}${path}`)
  await page.evaluate(async () => {
    window.connect = (await import('/muster.js')).connect
    window.log = []
    window.listen = name => {
      const heard = { texts: [], online: [] }
      heard.room = chat.join(name, {
        onMessage: ({ text }) => heard.texts.push(text),
        onPresence: entries => (heard.online = [...new Set(entries.map(({ key }) => key))].sort()),
      })
      return heard
    }
  })
  return page
}

/** Opens a page whose `chat` is connected to the real server, and whose `lobby` listens to `room`. */
async function openUser(t, name, room, upgrade = forward) {
  const site = Object.assign(await startSite(t), { upgrade })
  const page = await openPage(t, site)
  const enter = ([url, room]) => {
    window.chat = connect(url, { onState: state => log.push(state) })
    window.lobby = listen(room)
  }
  await page.evaluate(enter, [`/socket/${name}?token=${tokenOf(name)}`, room])
  await expect(page, `lobby.online.includes('${name}')`, true)
  return { site, page, say: text => page.evaluate(text => window.lobby.room.send({ say: text }), text) }
}

async function expect(page, expression, expected, watchdog) {
  let actual
  const matches = async () => isDeepStrictEqual((actual = await page.evaluate(expression)), expected) || sleep(100)
  await until(expression, matches, watchdog).catch(error => {
    assert.deepEqual(actual, expected)
    throw error
  })
}

/** From now on, only timeouts without a delay run in the page, so no back-off ends by itself. */
const holdTimeouts = page =>
  page.evaluate(() => {
    const { setTimeout } = window
    window.setTimeout = (callback, ms) => (ms ? 0 : setTimeout(callback))
  })

async function goOnline(page) {
  await page.context().setOffline(true)
  await expect(page, 'navigator.onLine', false)
  await page.context().setOffline(false)
}

describe('the browser module', { concurrency: 4, timeout: 8 * WATCHDOG }, () => {
  before(async () => {
    browser = await launch({ ignoreDefaultArgs: ['--disable-back-forward-cache'] })
    nodes = await startRooms({ TOKEN_SECRET_FILE })
  })
  after(() => Promise.all([browser.close(), ...nodes.map(kill)]))

  test('a message of 60 kB arrives on a link of 1.6 kB a second, without a reconnect', async t => {
    const slow = (request, client) => trickle(dial(request, client), client).catch(() => client.destroy())
    const ada = await openUser(t, 'ada', 'room:slow', slow)
    const bob = await openUser(t, 'bob', 'room:slow')
    await bob.say('x'.repeat(60_000))
    await expect(ada.page, 'lobby.texts.map(text => text.length)', [60_000], 3 * WATCHDOG)
    // The server would have given the client up by the end of a second one.
    await bob.say('x'.repeat(60_000))
    await bob.say('after')
    await expect(ada.page, 'lobby.texts.map(text => text.length)', [60_000, 60_000, 5], 3 * WATCHDOG)
    await ada.say('still here')
    assert.deepEqual(await ada.page.evaluate('log'), ['connected'])
  })

  test('so does a broadcast, which no history could repeat', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site)
    await page.evaluate(() => {
      window.chat = connect('/socket', { onState: state => log.push(state) })
      chat.join('r', { onJoin: () => log.push('join'), onMessage: text => log.push(text.length) })
    })
    await expect(page, 'log', ['connected', 'join'])
    const frame = JSON.stringify({ type: 'message', room: 'r', text: 'x'.repeat(60_000) })
    site.emit({ type: 'heartbeat', interval: 15_000 })
    site.emit({ type: 'large', bytes: frame.length })
    for (let start = 0; start < frame.length; start += 800) {
      await sleep(500)
      site.socket.send(frame.slice(start, start + 800), { fin: start + 800 >= frame.length })
    }
    await expect(page, 'log', ['connected', 'join', 60_000])
  })

  test("a gateway's close code ends no connection, and hides no final close", async t => {
    const gateway = new WebSocketServer({ noServer: true })
    let front, back
    const ada = await openUser(t, 'ada', 'room:gateway', (request, stream) => {
      gateway.handleUpgrade(request, stream, Buffer.alloc(0), socket => {
        front = socket
        back = new WebSocket(`ws://${nodes[0].http}${request.url}`).on('error', () => {})
        back.on('message', text => socket.send(`${text}`)).on('close', () => socket.terminate())
        socket.on('message', text => back.send(`${text}`))
      })
    })
    for (const code of [1002, 1000]) {
      front.close(code)
      await once(front, 'close')
      back.terminate()
      await ada.say(`after ${code}`)
    }
    // The server closes with 1009, and this gateway then sends no close frame.
    back.send('x'.repeat(70_000))
    await expect(ada.page, 'log', ['connected', 'reconnecting', 'connected', 'reconnecting', 'connected', 'closed'])
  })

  test('without rooms, the notice of a gap follows the answer of the real server', async t => {
    const site = Object.assign(await startSite(t), { upgrade: forward })
    const page = await openPage(t, site)
    const frames = []
    page.on('websocket', socket => socket.on('framereceived', ({ payload }) => frames.push(JSON.parse(payload).type)))
    await page.evaluate(url => void (window.chat = connect(url, { onGap: () => log.push('gap') })), `/socket/ada?token=${tokenOf('ada')}`)
    await expect(page, 'chat.state', 'connected')
    site.handshakes[0].socket.destroy()
    await expect(page, 'log', ['gap'])
    assert.deepEqual(frames.filter(type => type !== 'heartbeat'), ['ok'])
  })

  test('bytes stay bytes through a history, whatever they read as', async t => {
    const ada = await openUser(t, 'ada', 'room:bytes')
    const listenForBytes = () => {
      window.files = []
      chat.join('room:bytes', { onMessage: (data, { headers }) => window.files.push([data.constructor.name, [...data], headers.from]) })
    }
    await ada.page.evaluate(listenForBytes)
    const payloads = ['42', '"hi"', 'hi', '', [250, 0]].map(payload => [...Buffer.from(payload)])
    await ada.page.evaluate(payloads => {
      const { Uint8Array: Foreign } = document.body.appendChild(document.createElement('iframe')).contentWindow
      const forms = [
        bytes => new Blob([Uint8Array.from(bytes)]),
        bytes => Uint8Array.from(bytes),
        bytes => Foreign.from(bytes).buffer,
        bytes => new DataView(Uint8Array.of(1, ...bytes, 2).buffer, 1, bytes.length),
      ]
      return Promise.all(payloads.flatMap(bytes => forms.map(form => window.lobby.room.send(form(bytes)))))
    }, payloads)
    const expected = payloads.flatMap(bytes => Array(4).fill(['Uint8Array', bytes, 'ada']))
    await expect(ada.page, 'files', expected)
    const late = await openUser(t, 'bob', 'room:bytes')
    await late.page.evaluate(listenForBytes)
    await expect(late.page, 'files', expected)
  })

  test("the example's page sends a file and saves it", async t => {
    const page = await browser.newPage()
    t.after(() => page.close())
    await page.goto(`http://${nodes[1].http}/?user=ada&room=files#token=${tokenOf('ada')}`)
    await page.setInputFiles('#file', { name: 'answer.txt', mimeType: 'text/plain', buffer: Buffer.from('42') })
    const [download] = await Promise.all([page.waitForEvent('download'), page.getByText('Save 2 bytes').click()])
    assert.deepEqual([readFileSync(await download.path(), 'utf8'), await page.textContent('#messages b')], ['42', 'ada'])
  })

  test('the module of 0.2.0 gets a large message, bytes and a final close', async t => {
    const released = readFileSync(new URL('../processes/browser_module/muster-0.2.0.js', import.meta.url))
    let server
    const upgrade = (request, client) => (server = dial(request, client)).pipe(client)
    const page = await openPage(t, Object.assign(await startSite(t, { '/muster.js': released }), { upgrade }))
    await page.evaluate(url => {
      const chat = connect(url, { onState: state => log.push(state) })
      chat.join('room:released', { onMessage: data => log.push(data.text?.length ?? data.constructor.name) })
    }, `/socket/ada?token=${tokenOf('ada')}`)
    const bob = await openUser(t, 'bob', 'room:released')
    await bob.say('x'.repeat(60_000))
    await bob.page.evaluate('lobby.room.send(new Blob(["42"]))')
    await expect(page, 'log', ['connected', 60_000, 'Uint8Array'])
    // A frame without a mask breaks the protocol.
    server.write(Uint8Array.of(0x81, 0))
    await expect(page, 'log.slice(3)', ['closed'])
  })

  test('two listeners hear one room, and the last to leave leaves', async t => {
    const ada = await openUser(t, 'ada', 'room:two')
    const bob = await openUser(t, 'bob', 'room:two')
    await bob.say('one')
    await expect(ada.page, 'lobby.texts', ['one'])
    await ada.page.evaluate('void (window.second = listen("room:two"))')
    await bob.say('two')
    await expect(ada.page, '[lobby.texts, second.texts, second.online]', [['one', 'two'], ['one', 'two'], ['ada', 'bob']])
    await ada.page.evaluate('lobby.room.leave()')
    await bob.say('three')
    await expect(ada.page, '[lobby.texts, second.texts]', [['one', 'two'], ['one', 'two', 'three']])
    await ada.page.evaluate('second.room.leave()')
    await expect(bob.page, 'lobby.online', ['bob'])
  })

  test('a page in the back/forward cache leaves, and resumes on its return', async t => {
    const ada = await openUser(t, 'ada', 'room:cache')
    const bob = await openUser(t, 'bob', 'room:cache')
    await bob.say('before')
    await expect(ada.page, 'lobby.texts', ['before'])
    await ada.page.evaluate(() => addEventListener('pagehide', () => (window.stateWhenHidden = chat.state)))
    await ada.page.goto(`http://${ada.site.http}/elsewhere`)
    await expect(bob.page, 'lobby.online', ['bob'])
    await bob.say('meanwhile')
    // Playwright loses track of a page that returns from the cache.
    const session = await ada.page.context().newCDPSession(ada.page)
    const evaluate = async expression => (await session.send('Runtime.evaluate', { expression, returnByValue: true })).result.value
    await evaluate('history.back()')
    await expect(bob.page, 'lobby.online', ['ada', 'bob'])
    await expect({ evaluate }, '[stateWhenHidden, lobby.texts]', ['reconnecting', ['before', 'meanwhile']])
  })

  test('a login is refreshed without a reconnect', async t => {
    const site = Object.assign(await startSite(t), { upgrade: forward })
    const page = await openPage(t, site)
    let count = 0
    await page.exposeFunction('token', () => (count++, tokenOf('ada', 8)))
    await page.evaluate(() => {
      const url = async () => `/socket/ada?token=${await window.token()}`
      window.chat = connect(url, { refresh: window.token, onState: state => log.push(state), onError: log.push.bind(log) })
    })
    await until('three refreshes', () => count > 3)
    await page.evaluate('chat.send("user:ada", { say: "still here" })')
    assert.deepEqual([await page.evaluate('log'), site.handshakes.length], [['connected'], 1])
  })

  test("a refusal's code reaches the page", async t => {
    const ada = await openUser(t, 'ada', 'room:ban')
    await ada.page.evaluate('lobby.room.send({ kick: "bob" })')
    const bob = await openUser(t, 'bob', 'room:other')
    await bob.page.evaluate(async () => {
      await chat.send('room:ban', { say: 'hi' }).catch(({ code, outcome }) => log.push([code, outcome]))
      chat.join('room:ban', { onError: ({ code, outcome }) => log.push([code, outcome]), onEnd: cause => log.push(cause) })
    })
    await expect(bob.page, 'log', ['connected', ['refused', 'refused'], ['banned', 'refused'], 'refused'])
  })

  test('a join with parameters outlasts a failure, and replies have data', async t => {
    const site = await startSite(t)
    const failure = { type: 'error', error: 'internal error', code: 'internal', outcome: 'unknown', retry: false }
    site.answer = ({ params, data }) => (params === 0 || data === 'fail' ? failure : { type: 'ok', data: [params ?? data] })
    const page = await openPage(t, site)
    await page.evaluate(async () => {
      let count = 0
      const room = connect('/socket').join('r', { params: () => count++, onError: ({ code }) => log.push(code), onJoin: data => log.push(data) })
      log.push(await room.send('id'), await room.send('fail').catch(({ outcome }) => outcome))
    })
    assert.deepEqual([await page.evaluate('log'), site.requests.length], [['internal', [1], ['id'], 'unknown'], 4])
  })

  test('online replaces a dead link at once', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site)
    await page.evaluate(() => void (window.chat = connect('/socket', { onState: state => log.push(state) })))
    await expect(page, 'log', ['connected'])
    site.socket.pause()
    await holdTimeouts(page)
    await goOnline(page)
    await expect(page, 'log', ['connected', 'reconnecting', 'connected'])
  })

  test('online ends the back-off', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site)
    await page.evaluate(() => void (window.chat = connect('/socket')))
    await expect(page, 'chat.state', 'connected')
    await holdTimeouts(page)
    site.socket.terminate()
    await expect(page, 'chat.state', 'reconnecting')
    await goOnline(page)
    await expect(page, 'chat.state', 'connected')
  })

  test('each refused handshake is told, and asks for the token again', async t => {
    const site = await startSite(t)
    site.upgrade = (request, stream) => {
      if (request.url.endsWith('fresh')) site.accept(request, stream)
      else stream.end('HTTP/1.1 401 Unauthorized\r\n\r\n')
    }
    const page = await openPage(t, site)
    await page.evaluate(() => {
      window.tokens = ['a', 'b', 'c', 'fresh']
      connect(async () => `/socket?token=${tokens.shift()}`, { onState: (state, close) => log.push(close?.code ?? state) })
    })
    await expect(page, '[log, tokens]', [[1006, 1006, 1006, 'connected'], []])
  })

  test('the connection has one notice for 200 rooms, and one for a group of the server', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site)
    await page.evaluate(numbers => {
      window.gaps = []
      const chat = connect('/socket', { onGap: (missed, group) => gaps.push([missed, group, log.length]) })
      for (const number of numbers) chat.join(`room:${number}`, { onJoin: () => log.push('join'), onGap: () => log.push('gap') })
    }, range(200))
    await expect(page, 'log.length', 200)
    site.socket.terminate()
    await expect(page, 'log.length', 600)
    site.emit({ type: 'gap', room: 'user:ada', missed: 2 })
    await expect(page, 'gaps', [[0, null, 600], [2, 'user:ada', 600]])
  })

  test('messages have distinct keys without a global crypto', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site)
    await page.evaluate(async numbers => {
      delete window.crypto
      const room = connect('/socket').join('r')
      await Promise.all(numbers.map(number => room.send(number)))
    }, range(20))
    assert.equal(await page.evaluate('typeof crypto'), 'undefined')
    assert.equal(new Set(site.requests.map(({ key }) => key.match(/^[0-9a-f]{32}$/)[0])).size, 21)
  })

  test('a relative URL follows the base element', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site, '/app/rooms/lobby')
    await page.evaluate(async () => {
      document.head.innerHTML = '<base href="/app/">'
      for (const url of ['socket', () => 'socket']) await connect(url).send('r', 1)
    })
    assert.deepEqual(site.handshakes.map(({ url }) => url), ['/app/socket', '/app/socket'])
  })

  test('subprotocols are offered, and a function is asked for each attempt', async t => {
    const site = await startSite(t)
    const page = await openPage(t, site)
    await page.evaluate(async () => {
      const fixed = connect('/socket', { protocols: 'chat' })
      await fixed.send('r', 1)
      fixed.close()
      let count = 0
      await connect('/socket', { protocols: async () => ['chat', `token.${count++}`] }).send('r', 1)
    })
    site.socket.terminate()
    await until('a reconnect', () => site.handshakes.length === 3)
    const offers = site.handshakes.map(({ headers }) => headers['sec-websocket-protocol'])
    assert.deepEqual(offers, ['chat', 'chat, token.0', 'chat, token.1'])
  })

  test("a callback's exception reaches the page's error event", async t => {
    const page = await openPage(t, await startSite(t))
    await page.evaluate(() => {
      addEventListener('error', () => log.push('error'))
      connect('/socket', { onState: () => JSON.parse('') })
    })
    await expect(page, 'log', ['error'])
  })
})
