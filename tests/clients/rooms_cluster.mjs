// Three processes of `examples/rooms`. It prints no addresses, so the ports are chosen here, and a restart keeps them.
import assert from 'node:assert/strict'
import { freePort, request, spawnServer, until } from './support.mjs'

export async function startRooms(settings = {}) {
  const addresses = new Set()
  while (addresses.size < 6) addresses.add(`127.0.0.1:${await freePort()}`)
  const unused = [...addresses]
  const nodes = ['a', 'b', 'c'].map(name => ({ name, settings, http: unused.pop(), mesh: unused.pop() }))
  for (const node of nodes) start(node, nodes)
  await untilSettled(nodes)
  return nodes
}

export function start(node, nodes) {
  const seeds = nodes.filter(other => other !== node).map(other => other.mesh)
  node.child = spawnServer(node.name, { HTTP: node.http, MESH: node.mesh, SEEDS: seeds.join(), ...node.settings }).child
}

/** Waits as an orchestrator does before it stops the next node. */
export async function untilSettled(nodes) {
  for (const probe of ['started', 'serving', 'safe-to-restart']) {
    for (const { name, http, child } of nodes) {
      await until(`/${probe} of ${name}`, async () => {
        assert.equal(child.exitCode, null, `${name} has exited`)
        const response = await request(`http://${http}/${probe}`).catch(() => null)
        return response?.status === 200
      })
    }
  }
}
