// The nginx of the drivers that need one.
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { freePort, request, until } from './support.mjs'

/** Starts nginx in front of a server and its backup. */
export function startNginx(first, backup, directives = '') {
  return startWith(`server ${first.http}; server ${backup.http} backup;`, directives)
}

/** Starts nginx in front of servers that take turns. */
export function startRoundRobin(nodes, directives = '') {
  return startWith(nodes.map(({ http }) => `server ${http};`).join(' '), directives)
}

/** Starts one nginx process, whose only settings are its files, its address, its upstream servers and `directives`. */
async function startWith(servers, directives) {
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
      upstream nodes { ${servers} }
      server { listen ${http}; location / { proxy_pass http://nodes; ${directives} } }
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
