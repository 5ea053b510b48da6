// The nginx of the drivers that need one.
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { freePort, request, until } from './support.mjs'

/** Starts nginx in front of a server and its backup. */
export function startNginx(first, backup, directives = '') {
  return startWith(proxy(`server ${first.http}; server ${backup.http} backup;`, directives))
}

/** Starts nginx in front of servers that take turns. */
export function startRoundRobin(nodes, directives = '') {
  return startWith(proxy(nodes.map(({ http }) => `server ${http};`).join(' '), directives))
}

/** Starts nginx with the block of the rooms guide, in which only the addresses change. */
export function startAsInGuide(nodes) {
  const guide = readFileSync(new URL('../../src/guide/rooms.md', import.meta.url), 'utf8')
  const [, block] = guide.match(/```nginx\r?\n(.*?)```/s)
  return startWith(block.replace(/127\.0\.0\.1:800(\d)/g, (_, number) => nodes[number - 1].http))
}

/** Without the client's `Host`, nginx would send `nodes`, which a server without tokens refuses. */
const proxy = (servers, directives) => `
  upstream nodes { ${servers} }
  server { location / { proxy_pass http://nodes; proxy_set_header Host $http_host; ${directives} } }`

/** Starts one nginx process, whose only settings are its files, its address and `block`. */
async function startWith(block) {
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
      ${block.replace('server {', `server { listen ${http};`)}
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
  return { http, log: () => log }
}
