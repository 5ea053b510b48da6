// Generates a Python client from `openapi.json`, and runs `openapi_client.py` with it against `examples/server.rs`:
// node openapi.mjs PATH_OF_SERVER_BINARY FOLDER_OF_PYTHON_COMMANDS
import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import { join, resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import { TOKEN, folder, joinRoom, startApiCluster } from './api_cluster.mjs'
import { run, until } from './support.mjs'

const beside = path => fileURLToPath(new URL(path, import.meta.url))

run('generated Python client', async () => {
  const env = { PATH: resolve(process.argv[3]), PYTHONPATH: folder, NO_PROXY: '*' }
  const execute = (command, ...words) => promisify(execFile)(command, words, { env, cwd: folder })
  const file = beside('../../src/http_api/openapi.json')
  const options = ['--path', file, '--meta', 'none', '--output-path', join(folder, 'muster_api'), '--fail-on-warning']
  await execute('openapi-python-client', 'generate', ...options)

  const [a, b, c] = await startApiCluster()
  const members = [await joinRoom(b, 'lobby?user=7'), await joinRoom(c, 'lobby?user=8')]
  const { stdout } = await execute('python', beside('openapi_client.py'), file, `http://${a.http}/api`, TOKEN)
  for (const texts of members) {
    await until('the broadcasts', () => texts.length >= 4)
    assert.deepEqual(texts.slice(0, 4), ['hello', 'one', 'two', '{"n":3}'])
  }
  return { operations: Number(stdout) }
})
