// Follows `examples/sse.rs` through nginx with its default buffering: node nginx.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import net from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { launch } from './browser.mjs'
import { data, openSource, publish } from './event_source.mjs'
import { kill, range, request, run, startCluster, until } from './support.mjs'

async function freePort() {
  const listener = net.createServer()
  await once(listener.listen(0, '127.0.0.1'), 'listening')
  const { port } = listener.address()
  await once(listener.close(), 'close')
  return port
}

/** Starts one nginx process, whose only settings are its files, its address and its upstream servers. */
async function startNginx(first, backup) {
  const folder = mkdtempSync(join(tmpdir(), 'muster-nginx-'))
  const http = `127.0.0.1:${await freePort()}`
  const paths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map(name => `${name}_temp_path ${name};`)
  writeFileSync(join(folder, 'nginx.conf'), `
    daemon off;
    master_process off;
    pid nginx.pid;
    events {}
    http {
      access_log off;
      ${paths.join(' ')}
      upstream nodes { server ${first.http}; server ${backup.http} backup; }
      server { listen ${http}; location / { proxy_pass http://nodes; } }
    }`)
  const child = spawn('nginx', ['-p', folder, '-c', 'nginx.conf', '-e', 'stderr'], { stdio: ['ignore', 'ignore', 'pipe'] })
  let log = ''
  child.stderr.on('data', text => (log += text))
  process.on('exit', code => {
    child.kill('SIGKILL')
    if (code) console.error(`-- the log of nginx\n${log}`)
    rmSync(folder, { recursive: true, force: true })
  })
  await until('the start of nginx', () => {
    assert.equal(child.exitCode, null, 'nginx has exited')
    return request(`http://${http}/started`).catch(() => false)
  })
  return { http }
}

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
