// Packs the browser module, installs it into a copy of the project in `vite`, and runs that in Chromium:
// node --test muster_package.test.mjs
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { cpSync, mkdtempSync, readFileSync, readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { test } from 'node:test'
import { fileURLToPath } from 'node:url'
import { launch } from './browser.mjs'
import { MODULE, startSite } from './muster_site.mjs'
import { WATCHDOG, until } from './support.mjs'

const PACKAGE = fileURLToPath(new URL('.', MODULE))

test("the package has the crate's version", () => {
  const [, version] = readFileSync(new URL('../../Cargo.toml', import.meta.url), 'utf8').match(/^version = "(.*)"/m)
  assert.equal(JSON.parse(readFileSync(join(PACKAGE, 'package.json'))).version, version)
})

test('a new project with Vite, React and strict TypeScript installs, checks, builds and runs it', async t => {
  const cwd = mkdtempSync(join(tmpdir(), 'muster-vite-'))
  t.after(() => rmSync(cwd, { recursive: true }))
  cpSync(new URL('vite', import.meta.url), cwd, { recursive: true })
  // Only in a development build does `StrictMode` mount each component twice.
  const env = { ...process.env, NODE_ENV: 'development' }
  const npm = (...options) => execFileSync('npm', options, { cwd, env, encoding: 'utf8', timeout: 4 * WATCHDOG })
  npm('install', '--ignore-scripts', `./${npm('pack', '--silent', PACKAGE).trim()}`)
  assert.deepEqual(readdirSync(join(cwd, 'node_modules/muster-router')), ['README.md', 'muster.d.ts', 'muster.js', 'package.json'])
  npm('run', 'build')

  const [script] = readdirSync(join(cwd, 'dist/assets'))
  const read = path => readFileSync(join(cwd, 'dist', path))
  const site = await startSite(t, { '/': read('index.html'), [`/assets/${script}`]: read(`assets/${script}`) })
  const browser = await launch()
  t.after(() => browser.close())
  const page = await browser.newPage()
  await page.goto(`http://${site.http}/`)
  await until('the join', () => site.requests.length > 0)
  site.emit({ type: 'following', room: 'lobby', position: 'p0' })
  site.emit({ type: 'history', room: 'lobby', position: 'p1', data: { text: 'hello' } })
  const shows = count => until(`${count} lists`, async () => (await page.getByText('hello', { exact: true }).count()) === count)
  await shows(2)
  await page.getByText('More').click()
  await shows(3)
  await page.getByText('None').click()
  await until('the leave', () => site.requests.length > 1)
  assert.deepEqual(site.requests.map(({ type }) => type), ['join', 'leave'])
})
