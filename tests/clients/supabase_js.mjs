// Drives `examples/phoenix` with two releases of supabase-js in one room, for `supabase.mjs`. The current one speaks
// serializer 2.0.0, and 2.90 speaks 1.0.0.
import assert from 'node:assert/strict'
import { isDeepStrictEqual } from 'node:util'
import { createClient as createCurrent } from '@supabase/supabase-js'
import { createClient as createOld } from 'supabase-js-2.90'
import { WebSocket } from 'ws'
import { WATCHDOG, kill, startCluster, until } from './support.mjs'

/** Follows Supabase's quick start, which tracks once. */
async function join(name, createClient, { http }, key) {
  const client = createClient(`http://${http}`, 'unchecked', { realtime: { transport: WebSocket, timeout: WATCHDOG } })
  const channel = client.channel('room', { config: { broadcast: { ack: true }, presence: { key } } })
  const member = { name, client, channel, log: [], statuses: [], leaves: 0, syncedAfter: 0 }
  channel.on('broadcast', { event: 'say' }, ({ payload }) => member.log.push(payload))
  channel.on('presence', { event: 'leave' }, () => member.leaves++)
  channel.on('presence', { event: 'sync' }, () => (member.syncedAfter = member.statuses.length))
  channel.subscribe(status => member.statuses.push(status))
  await until(`the subscription of ${name}`, () => member.statuses.length)
  assert.deepEqual(member.statuses, ['SUBSCRIBED'])
  assert.equal(await channel.track({ name }), 'ok')
  return member
}

const say = async ({ channel }, payload) => assert.equal(await channel.send({ type: 'broadcast', event: 'say', payload }), 'ok')

async function untilLog(member, payloads) {
  await until(`${payloads.length} broadcasts for ${member.name}`, () => member.log.length >= payloads.length)
  assert.deepEqual(member.log.splice(0), payloads)
}

function untilOnline(members, expected) {
  const online = ({ channel }) =>
    Object.fromEntries(Object.entries(channel.presenceState()).map(([key, metas]) => [key, metas.map(meta => meta.name)]))
  return until(`${JSON.stringify(expected)} online`, () => members.every(member => isDeepStrictEqual(online(member), expected)))
}

export async function checkSupabaseJs() {
  const [a, b, c] = await startCluster({ LEAVE_DELAY_MS: '0' })
  const current = await join('supabase-js', createCurrent, a, 'ada')
  const old = await join('supabase-js 2.90', createOld, b, 42)
  const members = [current, old]
  assert.deepEqual(members.map(({ client }) => client.realtime.vsn), ['2.0.0', '1.0.0'])
  const both = { ada: [current.name], 42: [old.name] }
  await untilOnline(members, both)

  // The long payload arrives in websocket fragments.
  const payloads = [{ text: 'é\n"', float: 0.1 + 0.2 }, { text: '€'.repeat(20_000) }]
  for (const [sender, receiver] of [[current, old], [old, current]]) {
    for (const payload of payloads) await say(sender, payload)
    await untilLog(receiver, payloads)
    await sender.channel.httpSend('say', { by: 'HTTP' })
    for (const member of members) await untilLog(member, [{ by: 'HTTP' }])
  }
  await say(current, Uint8Array.of(0, 91, 255).buffer)
  await untilLog(old, [{ base64: 'AFv/' }])

  await kill(c)
  const hasRejoined = ({ statuses, syncedAfter }) =>
    statuses.includes('CHANNEL_ERROR') && statuses.at(-1) === 'SUBSCRIBED' && syncedAfter === statuses.length
  await until('the rejoins', () => members.every(hasRejoined))
  for (const [sender, receiver] of [[current, old], [old, current]]) {
    await say(sender, { after: 'the crash' })
    await untilLog(receiver, [{ after: 'the crash' }])
  }
  await untilOnline(members, both)
  assert.deepEqual(members.map(member => member.leaves), [0, 0])

  await old.client.removeAllChannels()
  await untilOnline([current], { ada: [current.name] })
  await current.client.removeAllChannels()
  await Promise.all([a, b].map(kill))
  for (const { name, client } of members) {
    console.log(`${name}: passed: serializer ${client.realtime.vsn}, broadcasts, HTTP, presence through a crash`)
  }
}
