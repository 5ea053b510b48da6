// A rollout and a crash under traffic.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import { start, untilSettled } from '../../rooms_cluster.mjs'
import { kill, until } from '../../support.mjs'

/** Publishes numbers until `stop`. One that fails is not repeated, and may or may not have been stored. */
function startPublishing(client, channel) {
  const confirmed = []
  let isStopped = false
  const finished = (async () => {
    for (let number = 0; !isStopped; number++) {
      const data = `${client.user} ${number}`
      await client.publish(channel, data).then(() => confirmed.push(data), () => {})
      await sleep(100)
    }
  })()
  function stop() {
    isStopped = true
    return finished
  }
  return { confirmed, stop }
}

async function readLog({ api }, channel) {
  const log = []
  for (let since; ; ) {
    const { publications = [], epoch } = await api('history', { channel, limit: 300, since })
    if (!publications.length) return log
    log.push(...publications.map(({ data }) => data))
    since = { offset: publications.at(-1).offset, epoch }
  }
}

export default [
  {
    name: 'both kinds of subscription receive every confirmed message once, in order',
    on: ['example'],
    together: true,
    destructive: true,
    async run(scene) {
      const { channel, connectByLink, nodes, sdks } = scene
      // Their primaries differ, so that each stop moves some channels and leaves others.
      const names = sdks.map((_, index) => channel(index % 2 ? 'room' : 'stored'))
      const clients = []
      for (const sdk of sdks) {
        for (const [index, isServerSide] of [false, true, false, true, false, true].entries()) {
          // The client starts on a known node, and tries the next one with each reconnect.
          let attempt = index
          const choose = () => nodes[attempt++ % 3]
          const client = await connectByLink({ sdk, choose, claims: { channels: isServerSide ? names : [] } })
          if (!isServerSide) await Promise.all(names.map(name => client.subscribe(name)))
          clients.push(client)
        }
      }
      const publishers = names.map((name, index) => startPublishing(clients[6 * index + (index % 6)], name))
      async function traffic() {
        const counts = publishers.map(({ confirmed }) => confirmed.length)
        await until('traffic', () => publishers.every(({ confirmed }, index) => confirmed.length >= counts[index] + 10))
      }

      try {
        await traffic()
        for (const node of nodes) {
          node.child.kill('SIGTERM')
          assert.deepEqual(await once(node.child, 'exit'), [0, null])
          start(node, nodes)
          await untilSettled(nodes)
          await traffic()
        }
        await kill(nodes[0])
        await traffic()
        start(nodes[0], nodes)
        await untilSettled(nodes)
        await traffic()
      } finally {
        await Promise.all(publishers.map(publisher => publisher.stop()))
      }

      for (const [index, name] of names.entries()) {
        const { confirmed } = publishers[index]
        await scene.publish(name, ['end'])
        const log = await readLog(scene, name)
        assert.equal(new Set(log).size, log.length, 'a message was stored twice')
        assert.deepEqual(log.filter(data => confirmed.includes(data)), confirmed)
        for (const client of clients) {
          await client.expect(name, log)
          assert.deepEqual(client.all('subscribed', name).slice(1).filter(it => !it.recovered), [])
          assert(client.all('connected').length > 1)
          assert.deepEqual(client.all('disconnected'), [])
        }
      }
      const confirmed = publishers.flatMap(publisher => publisher.confirmed).length
      const recoveries = clients.flatMap(client => client.events.filter(it => it.recovered)).length
      return `${clients.length} clients, ${confirmed} confirmed messages, ${recoveries} recoveries`
    },
  },
]
