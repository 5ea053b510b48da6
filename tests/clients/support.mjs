// What the drivers share: server processes, a load balancer, waiting, and the checks of numbered traffic.
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdtempSync, readFileSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import net from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { WebSocket } from 'ws'

/** How long one wait may take, in milliseconds. */
export const WATCHDOG = 40_000

const servers = []
const folder = mkdtempSync(join(tmpdir(), 'muster-clients-'))
const secretFile = join(folder, 'secret')
writeFileSync(secretFile, randomBytes(32).toString('hex'))

process.on('exit', code => {
  for (const { name, child, log } of servers) {
    child.kill('SIGKILL')
    if (code) console.error(`-- the end of the log of ${name}\n${log.slice(-2000)}`)
  }
  rmSync(folder, { recursive: true, force: true })
})
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => process.exit(1))

/** Runs a driver, which returns its counts, and ends the process. */
export async function run(name, driver, watchdog = 4 * WATCHDOG) {
  const fail = error => {
    console.error(`${name}: FAILED:`, error)
    process.exit(1)
  }
  process.on('uncaughtException', fail)
  setTimeout(() => fail('the watchdog has expired'), watchdog)
  const counts = Object.entries(await driver().catch(fail))
  console.log(`${name}: passed: ${counts.map(([what, count]) => `${count} ${what}`).join(', ')}`)
  process.exit(0)
}

/** Polls `condition` until it returns a truthy value, and returns that. */
export async function until(what, condition, watchdog = WATCHDOG) {
  for (const deadline = Date.now() + watchdog; Date.now() < deadline; await sleep(10)) {
    const value = await condition()
    if (value) return value
  }
  throw new Error(`timed out waiting for ${what}`)
}

export const range = count => Array.from({ length: count }, (_, index) => index)

export async function freePort() {
  const listener = net.createServer()
  await once(listener.listen(0, '127.0.0.1'), 'listening')
  const { port } = listener.address()
  await once(listener.close(), 'close')
  return port
}

/** Starts the binary named on the command line. */
export function spawnServer(name, settings) {
  assert(process.argv[2], 'pass the path of the server binary')
  const env = { NODE: name, HTTP: '127.0.0.1:0', MESH: '127.0.0.1:0', SECRET_FILE: secretFile, ...settings }
  const child = spawn(process.argv[2], { env, stdio: ['ignore', 'pipe', 'pipe'] })
  const server = { name, child, log: '' }
  servers.push(server)
  for (const output of [child.stdout, child.stderr]) output.on('data', text => (server.log += text))
  return server
}

/** Starts a server that prints its addresses, on ports that the system chooses. */
export async function startServer(name, settings) {
  const server = spawnServer(name, settings)
  const [, http, mesh] = await until(`the addresses of ${name}`, () => {
    assert.equal(server.child.exitCode, null, `${name} has exited`)
    return server.log.match(/HTTP=(\S+) MESH=(\S+)\n/)
  })
  return Object.assign(server, { http, mesh })
}

export async function startCluster(settings = {}) {
  const a = await startServer('a', { MIN_NODES: '3', ...settings })
  const others = ['b', 'c'].map(name => startServer(name, { MIN_NODES: '3', SEEDS: a.mesh, ...settings }))
  const nodes = [a, ...(await Promise.all(others))]
  await untilStarted(nodes)
  return nodes
}

export async function untilStarted(nodes) {
  for (const { name, http } of nodes) {
    await until(`the start of ${name}`, async () => (await request(`http://${http}/started`)).status === 200)
  }
}

export async function request(url, options) {
  const response = await fetch(url, options)
  return { status: response.status, headers: response.headers, text: await response.text() }
}

export async function kill({ child }) {
  child.kill('SIGKILL')
  await once(child, 'exit')
}

/** Runs `action` while every thread of `nodes` is stopped. Needs Linux. */
export async function whileFrozen(nodes, action) {
  for (const { child } of nodes) child.kill('SIGSTOP')
  const isStopped = ({ child: { pid } }) =>
    readdirSync(`/proc/${pid}/task`).every(id => /\) T /.test(readFileSync(`/proc/${pid}/task/${id}/stat`, 'utf8')))
  await until('the nodes to stop', () => nodes.every(isStopped))
  await action()
  for (const { child } of nodes) child.kill('SIGCONT')
}

/** Starts a load balancer, behind which clients move with their own reconnect logic. */
export async function startBalancer(node) {
  const listener = net.createServer({ noDelay: true }, client => {
    if (!node) return client.destroy()
    const [host, port] = node.http.split(':')
    const upstream = net.connect({ host, port, noDelay: true })
    for (const [from, to] of [[client, upstream], [upstream, client]]) {
      from.on('error', () => to.destroy()).on('close', () => to.end()).pipe(to)
    }
  })
  await once(listener.listen(0, '127.0.0.1'), 'listening')
  return {
    http: `127.0.0.1:${listener.address().port}`,
    route: next => (node = next),
  }
}

/** Opens a websocket without a client library. */
export async function rawSocket({ http }) {
  const ws = new WebSocket(`ws://${http}/socket/websocket?vsn=2.0.0`)
  const raw = { ws, frames: [], closed: null, send: (...frame) => ws.send(JSON.stringify(frame)) }
  ws.on('message', (data, isBinary) => raw.frames.push(isBinary ? data : JSON.parse(data)))
  ws.on('close', (code, reason) => (raw.closed = { code, reason: `${reason}` })).on('error', () => {})
  await once(ws, 'open')
  return raw
}

/** Checks that each frame closes its own socket with the code and a matching reason. Returns their number. */
export async function checkBadFrames(node, cases) {
  const check = async ([frame, code, reason, options]) => {
    const raw = await rawSocket(node)
    raw.ws.send(frame, options)
    await until(`the close for ${reason}`, () => raw.closed)
    assert.equal(raw.closed.code, code, raw.closed.reason)
    assert.match(raw.closed.reason, reason)
  }
  return (await Promise.all(cases.map(check))).length
}

/**
 * Sends the numbers from 0 on for a member, which has `name`, `log`, `errors` and `isJoined()`. `send` resolves to true
 * for an acknowledgement. A client drops the replies of an earlier join, so an error of the channel also ends the wait.
 */
export function startTraffic(member, send, intervalMs = 20) {
  const traffic = { name: member.name, sent: 0, acked: [] }
  let waitingSince = null
  const timer = setInterval(async () => {
    if (!member.isJoined() || waitingSince === member.errors) return
    const [number, errors] = [traffic.sent++, member.errors]
    waitingSince = errors
    if (await send({ from: member.name, number })) traffic.acked.push(number)
    else assert(member.errors > errors, `${member.name} got no acknowledgement for ${number}`)
    if (waitingSince === errors) waitingSince = null
  }, intervalMs)
  traffic.stop = async () => {
    clearInterval(timer)
    await until(`the last reply to ${member.name}`, () => waitingSince !== member.errors)
  }
  return traffic
}

/** The entry of a member's log for an error of its channel. */
export const ERROR = Object.freeze({})

/**
 * Kills `doomed` under traffic, and moves the last member, which is behind `balancer`, to `survivor` after it has missed
 * some of it. Checks each member's log, and returns the counts.
 */
export async function failOver({ members, traffics, doomed, balancer, survivor, whileAway = async () => {} }) {
  const sinceError = ({ log }) => log.slice(log.lastIndexOf(ERROR) + 1)
  const hears = member =>
    member.isJoined() && traffics.every(({ name }) => sinceError(member).filter(it => it.from === name).length >= 30)
  await until('traffic between all nodes', () => members.every(hears))
  const errors = members.map(member => member.errors)

  balancer.route(null)
  await kill(doomed)
  const acked = traffics[0].acked.length
  await until('traffic without the moving client', () => traffics[0].acked.length >= acked + 20)
  await whileAway()
  balancer.route(survivor)
  await until('an error on every channel', () => members.every((member, index) => member.errors > errors[index]))
  await until('traffic after the rejoins', () => members.every(hears))
  await Promise.all(traffics.map(traffic => traffic.stop()))

  const counts = { acknowledged: 0, received: 0, 'missed between survivors': 0, 'missed and announced': 0 }
  const moved = members.at(-1)
  for (const { name, acked } of traffics) {
    counts.acknowledged += acked.length
    for (const member of members) {
      const own = () => member.log.filter(it => it === ERROR || it.from === name)
      await until(`the last of ${name}`, () => own().some(it => it.number >= acked.at(-1)))
      const log = own()
      let [previous, previousIndex] = [-1, -1]
      for (const [index, { number }] of log.entries()) {
        if (number === undefined) continue
        assert(number > previous, `${member.name} got ${number} of ${name} after ${previous}`)
        const missed = acked.filter(it => previous < it && it < number)
        // The survivors learn of the crash a little later than the moved member, which may have sent again by then.
        const announced = log.slice(previousIndex + 1, member === moved ? index : undefined).includes(ERROR)
        assert(announced || !missed.length, `${member.name} missed ${missed} of ${name} unannounced`)
        counts[member === moved || name === moved.name ? 'missed and announced' : 'missed between survivors'] += missed.length
        counts.received += 1
        ;[previous, previousIndex] = [number, index]
      }
    }
  }
  assert.equal(counts['missed between survivors'], 0, 'the survivors missed broadcasts of survivors')
  return { ...counts, 'channel errors': members.reduce((sum, member) => sum + member.errors, 0) }
}
