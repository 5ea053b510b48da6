// Calls that the package's types must accept, and mistakes that they must refuse. This file does not run.
import { SendError, connect, type PresenceEntry, type State } from 'muster-router'

const chat = connect(async () => new URL('wss://chat.test'), {
  protocols: () => ['chat'],
  onState: (state, close) => [state satisfies State, close?.code satisfies number | undefined],
})
const room = chat.join<string, { away: boolean }>('lobby', {
  position: localStorage.getItem('position') ?? undefined,
  onMessage: (data, frame) => frame.type === 'history' && [data.length, frame.position.length],
})
room.presence satisfies PresenceEntry<{ away: boolean }>[]
await room.send({ say: 'hi' }).catch(error => error instanceof SendError && error.outcome === 'unknown')

// @ts-expect-error A room's name is a string.
chat.join(1)
// @ts-expect-error There is no such callback.
chat.join('lobby', { onMesage() {} })
// @ts-expect-error A payload has no type unless the caller names one.
chat.join('lobby', { onMessage: data => data.text })
// @ts-expect-error There is no such state.
chat.state === 'open'
