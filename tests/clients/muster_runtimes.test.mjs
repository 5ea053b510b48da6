// The browser module in processes of Node.js, with `ws`, and of Bun: node --test muster_runtimes.test.mjs
import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import { test } from 'node:test'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import { MODULE, startSite } from './muster_site.mjs'
import { WATCHDOG, freePort } from './support.mjs'

const cwd = fileURLToPath(new URL('.', import.meta.url))
// The command of the package `bun` needs its install script, which `.ci/run` does not run.
const BUN = `${cwd}node_modules/@oven/bun-${process.platform}-${process.arch.replace('arm64', 'aarch64')}/bin/bun`
const RUNTIMES = {
  'Node.js': [process.execPath, ['--input-type=module'], "globalThis.WebSocket = (await import('ws')).WebSocket"],
  Bun: [BUN, ['--no-install'], ''],
}

for (const [name, [command, options, setUp]] of Object.entries(RUNTIMES)) {
  /** Runs `program` in a process, which must end by itself with the status 0. */
  const run = (program, address) => {
    const source = `import { connect } from '${fileURLToPath(MODULE)}'\n${setUp}\nawait (${program})(connect, 'ws://${address}/')`
    const env = { ...process.env, DO_NOT_TRACK: '1' }
    return promisify(execFile)(command, [...options, '--eval', source], { cwd, env, timeout: WATCHDOG })
  }

  test(`${name} retries while the server is down`, async () => {
    const program = (connect, url) => {
      let failures = 0
      const chat = connect(url, {
        onState(state) {
          console.log(state)
          if (++failures === 3) chat.close()
        },
      })
    }
    const { stdout } = await run(program, `127.0.0.1:${await freePort()}`)
    assert.equal(stdout, 'reconnecting\nreconnecting\nreconnecting\nclosed\n')
  })

  test(`${name} closes during the handshake`, async t => {
    const site = Object.assign(await startSite(t), { upgrade() {} })
    const program = (connect, url) => {
      globalThis.WebSocket = class extends WebSocket {
        constructor(url) {
          super(url)
          setTimeout(() => chat.close())
        }
      }
      const chat = connect(url, { onState: state => console.log(state) })
    }
    assert.equal((await run(program, site.http)).stdout, 'closed\n')
  })

  test(`${name} survives a URL function and a callback that throw`, async t => {
    const site = await startSite(t)
    const program = async (connect, url) => {
      const fail = message => {
        throw new Error(message)
      }
      let attempts = 0
      const chat = connect(() => (attempts++ ? url : fail('no token')))
      await chat.join('r', { onJoin: () => fail('no display') }).send('hello')
      chat.close()
    }
    const { stderr } = await run(program, site.http)
    assert.match(stderr, /error: no token[^]*error: no display/i)
    assert.deepEqual(site.requests.map(({ type, data }) => data ?? type), ['join', 'hello'])
  })
}
