// Measures the CPU time and the memory of `examples/phoenix` while many sockets join one room. Needs Linux.
//
//   cargo build --release --features tcp --example phoenix
//   node tests/clients/phoenix_crowd.mjs target/release/examples/phoenix [SOCKETS] [JOINS_IN_FLIGHT] [presence|plain]
//
// The measurement ends when every socket has been told of every entry.
import assert from 'node:assert/strict'
import { execSync } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { WebSocket } from 'ws'
import { range, run, startServer, until, untilStarted } from './support.mjs'

const sockets = Number(process.argv[3] ?? 2000)
const inFlight = Number(process.argv[4] ?? 50)
const hasPresence = process.argv[5] !== 'plain'
const ticksPerSecond = Number(execSync('getconf CLK_TCK'))

function usage({ child: { pid } }) {
  const [user, system] = readFileSync(`/proc/${pid}/stat`, 'utf8').split(') ')[1].split(' ').slice(11, 13).map(Number)
  const [, peakKib] = readFileSync(`/proc/${pid}/status`, 'utf8').match(/VmHWM:\s+(\d+)/)
  return { cpuSeconds: (user + system) / ticksPerSecond, peakKib: Number(peakKib) }
}

/** Counts without parsing, so that this process keeps up with the server. No entry leaves during the run. */
function countEntries(frame) {
  let count = 0
  for (let at = frame.indexOf('phx_ref'); at >= 0; at = frame.indexOf('phx_ref', at + 1)) count++
  return count
}

async function join({ http }, number) {
  const ws = new WebSocket(`ws://${http}/realtime/v1/websocket?vsn=2.0.0`)
  const member = { entries: 0, frames: 0 }
  const send = (ref, event, payload) => ws.send(JSON.stringify(['1', ref, 'realtime:crowd', event, payload]))
  const joined = new Promise(resolve =>
    ws.on('message', data => {
      const frame = data.toString('latin1')
      member.frames++
      member.entries += countEntries(frame)
      if (frame.startsWith('["1","1"')) resolve(JSON.parse(frame)[4].status)
    }),
  )
  await once(ws, 'open')
  send('1', 'phx_join', { config: { presence: { key: `user-${number}`, enabled: hasPresence } } })
  assert.equal(await joined, 'ok')
  if (hasPresence) send('2', 'presence', { event: 'track', payload: { online_at: new Date().toISOString() } })
  return member
}

run('phoenix crowd', async () => {
  const node = await startServer('alone', {})
  await untilStarted([node])
  const before = usage(node)
  const started = Date.now()
  const members = []
  let next = 0
  const joinMany = async () => {
    while (next < sockets) members.push(await join(node, next++))
  }
  await Promise.all(range(inFlight).map(joinMany))
  await until('every entry on every socket', () => members.every(member => member.entries === (hasPresence ? sockets : 0)))
  const after = usage(node)
  return {
    sockets,
    's elapsed': ((Date.now() - started) / 1000).toFixed(1),
    's of CPU': (after.cpuSeconds - before.cpuSeconds).toFixed(2),
    'KiB of peak memory each': ((after.peakKib - before.peakKib) / sockets).toFixed(1),
    frames: members.reduce((sum, member) => sum + member.frames, 0),
  }
})
