// Shared by the drivers of the HTTP API: three processes of `examples/server.rs`, and their token.
import { once } from 'node:events'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { WebSocket } from 'ws'
import { freePort, request, spawnServer, until } from './support.mjs'

export const TOKEN = 'the-token-of-this-test'

/** A folder that is removed at the exit. */
export const folder = mkdtempSync(join(tmpdir(), 'muster-api-'))
process.on('exit', () => rmSync(folder, { recursive: true, force: true }))

export async function startApiCluster() {
  const API_TOKEN_FILE = join(folder, 'token')
  writeFileSync(API_TOKEN_FILE, TOKEN)
  const nodes = []
  for (const name of ['a', 'b', 'c']) {
    const http = `127.0.0.1:${await freePort()}`
    const mesh = `127.0.0.1:${await freePort()}`
    const settings = { API_TOKEN_FILE, HTTP: http, MESH: mesh, MIN_NODES: '3', SEEDS: nodes[0]?.mesh ?? '' }
    nodes.push(Object.assign(spawnServer(name, settings), { http, mesh }))
  }
  for (const { name, http } of nodes) {
    const status = () => request(`http://${http}/started`).then(it => it.status, () => null)
    await until(`the start of ${name}`, async () => (await status()) === 200)
  }
  return nodes
}

/** Joins a room, and returns the list to which its texts are added. */
export async function joinRoom({ http }, path) {
  const texts = []
  const ws = new WebSocket(`ws://${http}/rooms/${path}`)
  await once(ws, 'message')
  ws.on('message', data => texts.push(JSON.parse(data).text))
  return texts
}
