// Checks each rule of the alerts guide with `promtool test rules`: node alerts.mjs
// `tests/api/manual/alerts.rs` checks that a node exports the rules' metrics and labels.
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'

const guide = readFileSync(new URL('../../src/guide/alerts.md', import.meta.url), 'utf8')
const [, rules] = guide.match(/```yaml\r?\n(.*?)```/s)

/** A series with one sample a minute, and with the labels of a Kubernetes target, which has a `service` of its own. */
const series = (metric, labels, values, node = 'a') => ({
  series: `muster_${metric}{scope="chat",node="${node}",pod="${node}",service="kubernetes-service",${labels}}`,
  values,
})
const steady = value => `${value}x120`
const rising = perMinute => `0+${perMinute}x120`
const nodes = (...sizes) => sizes.map((size, index) => series('nodes', '', steady(size), `n${index}`))
const broadcasts = (flooded, targeted) => [
  series('broadcasts_total', 'decision="flooded"', rising(flooded)),
  series('broadcasts_total', 'decision="targeted"', rising(targeted)),
]
const drops = dropped => [
  series('drops_total', 'cause="member_full"', rising(dropped)),
  series('deliveries_total', '', rising(1000)),
]
const CACHE = 'cache="users"'
const evictions = (perMinute, seconds) => [
  series('cache_evicted_messages_total', CACHE, rising(perMinute)),
  series('cache_evicted_age_seconds_total', CACHE, rising(perMinute * seconds)),
]
const SERVICE = 'exported_service="rooms",kind="actors"'

/** The cases of an alert, each as its name, its series, and whether it fires in minute 90. */
const either = (bad, good) => [['bad', bad, true], ['good', good, false]]
const gauge = (metric, labels, bad, good) => [
  ...either([series(metric, labels, steady(bad))], [series(metric, labels, steady(good))]),
  ['for less than a minute', [series(metric, labels, `${good}x89 ${bad}`)], false],
]
const rate = (metric, bad, good) => either([series(metric, '', rising(bad))], [series(metric, '', rising(good))])
const counter = (metric, labels) =>
  [
    ['an increase', '0x85 1x10', true],
    ['a new pod whose first sample has an increase', '_x85 1x10', true],
    ['a new pod whose second sample has one', '_x85 0 1x10', true],
    ['a pod that has restarted under its name', '0x60 _x25 1x10', true],
    ['a new pod without any', '_x85 0x10', false],
    ['an old increase', '0x30 1x90', false],
    ['an old first sample', '_x30 1x90', false],
    ['an old increase, after failed scrapes', '1x60 _x25 1x10', false],
  ].map(([name, values, fires]) => [name, [series(metric, labels, values)], fires])

const CASES = {
  MusterNoMajority: gauge('health', 'check="majority"', 0, 1),
  MusterNodesDisagree: either(nodes(3, 3, 2), nodes(3, 3, 3)),
  MusterNodesApart: either(nodes(2, 2, 2, 2), nodes(4, 4, 4, 4)),
  MusterTooFewNodes: either(nodes(2, 2), nodes(3, 3, 3)),
  MusterNotServing: gauge('health', 'check="serving"', 0, 1),
  MusterLinksRefused: rate('link_refusals_total', 1, 0),
  MusterSlowPeer: gauge('peer_round_trip_seconds', 'peer="b"', 0.6, 0.03),
  MusterPanics: counter('panics_total', ''),
  MusterFlooding: either(broadcasts(60, 40), broadcasts(1, 99)),
  MusterGaps: counter('gaps_total', 'cause="peer_lost"'),
  MusterSlowMembers: either(drops(20), drops(5)),
  MusterClientsRefused: rate('websocket_refused_total', 120, 30),
  MusterPartitionsUnavailable: gauge('cache_partitions', `${CACHE},state="unavailable"`, 4, 0),
  MusterPartitionsDegraded: gauge('cache_partitions', `${CACHE},state="degraded"`, 4, 0),
  MusterDataLost: counter('cache_data_losses_total', CACHE),
  MusterWritesDiscarded: counter('cache_conflicts_total', CACHE),
  MusterHistoryTooShort: [...either(evictions(100, 600), evictions(100, 3000)), ['none', evictions(0, 0), false]],
  MusterStatesLost: counter('service_states_lost_total', SERVICE),
  MusterHandlerStuck: gauge('service_stuck_handlers', SERVICE, 1, 0),
}

const tests = Object.entries(CASES).flatMap(([alert, cases]) =>
  cases.map(([name, input_series, fires]) => ({
    name: `${alert}: ${name}`,
    interval: '1m',
    input_series,
    promql_expr_test: [{
      expr: `count(ALERTS{alertname="${alert}",alertstate="firing"})`,
      eval_time: '90m',
      exp_samples: fires ? [{ labels: '{}', value: 1 }] : [],
    }],
  })))

const folder = mkdtempSync(join(tmpdir(), 'muster-alerts-'))
process.on('exit', () => rmSync(folder, { recursive: true, force: true }))
writeFileSync(join(folder, 'muster.yml'), rules)
writeFileSync(join(folder, 'tests.yml'), JSON.stringify({ rule_files: ['muster.yml'], tests }))
execFileSync('promtool', ['test', 'rules', 'tests.yml'], { cwd: folder, stdio: 'inherit' })

assert.deepEqual([...rules.matchAll(/- alert: (\w+)/g)].map(([, alert]) => alert), Object.keys(CASES))
assert.doesNotMatch(rules, /\bservice\b/, 'a rule uses the label that Kubernetes overwrites')
console.log(`alerts: passed: ${Object.keys(CASES).length} rules, ${tests.length} cases`)
