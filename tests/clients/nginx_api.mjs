// Posts refused bodies to `examples/server.rs`, directly and through nginx: node nginx_api.mjs PATH_OF_SERVER_BINARY
import assert from 'node:assert/strict'
import { TOKEN, joinRoom, startApiCluster } from './api_cluster.mjs'
import { startRoundRobin } from './nginx_process.mjs'
import { request, run, until } from './support.mjs'

const ROUNDS = 15
const DIRECTIVES = 'client_max_body_size 16m; proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; ' +
  'proxy_set_header Connection $http_connection;'
const REFUSED = [
  { status: 401, bytes: 500_000, headers: { authorization: 'Bearer a-token-that-was-retired' } },
  { status: 415, bytes: 500_000, headers: { 'content-encoding': 'gzip' } },
  { status: 413, bytes: 8_000_000, headers: {} },
]

function post({ http }, body, headers = {}) {
  const options = { method: 'POST', body, headers: { authorization: `Bearer ${TOKEN}`, ...headers } }
  return request(`http://${http}/api/broadcast?group=lobby`, options)
}

run('HTTP API through nginx', async () => {
  const nodes = await startApiCluster()
  const plain = await startRoundRobin(nodes, 'client_max_body_size 16m;')
  const upgrading = await startRoundRobin(nodes, DIRECTIVES)
  const routes = [plain, upgrading, nodes[0]]
  for (const route of routes) {
    for (const { status, bytes, headers } of REFUSED) {
      for (let round = 0; round < ROUNDS; round++) {
        const answer = await post(route, Buffer.alloc(bytes), headers)
        assert.equal(answer.status, status, answer.text)
        assert.equal(JSON.parse(answer.text).may_have_applied, false)
      }
    }
  }
  for (const path of ['api', 'api/', 'unknown']) {
    for (let round = 0; round < ROUNDS; round++) {
      const answer = await request(`http://${plain.http}/${path}`, { method: 'POST', body: Buffer.alloc(5_000_000) })
      assert.equal(answer.status, 404, path)
    }
  }
  for (const nginx of [plain, upgrading]) assert.doesNotMatch(nginx.log(), /upstream/)

  const texts = await joinRoom(upgrading, 'lobby')
  assert.equal((await post(plain, 'still up')).status, 200)
  await until('the broadcast', () => texts.length)
  assert.deepEqual(texts, ['still up'])
  return { 'refusals that reached the caller': routes.length * REFUSED.length * ROUNDS }
})
