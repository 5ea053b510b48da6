// Defines `enter`, with which the test connects users through `muster`, the module under test.

const users = {}
// The test prints the page's text when a wait fails.
setInterval(() => (document.body.innerText = JSON.stringify(users)), 100)

/** The latest socket of each user. */
const sockets = {}
window.WebSocket = class extends WebSocket {
  constructor(url) {
    super(url)
    sockets[url.split('/').at(-1)] = this
  }
}

/** Connects a user and joins the lobby. The result records all that the module tells the page. */
function enter(name) {
  const user = { states: [], joins: 0, texts: [], typing: [], online: [], resets: [], ends: [], unhandled: [] }
  let network = Promise.resolve()

  user.chat = muster.connect(() => network.then(() => `/socket/${name}`), {
    // Each failed attempt repeats 'reconnecting'.
    onState(state, close) {
      if (!user.states.at(-1)?.startsWith(state)) user.states.push(close ? `${state} ${close.code}` : state)
    },
    onUnhandled: frame => user.unhandled.push(frame),
  })
  user.join = () => {
    user.room = user.chat.join('room:lobby', {
      onJoin: () => (user.joins += 1),
      onMessage(data, frame) {
        if (frame.type === 'history') user.texts.push(`${data.from} ${data.text}`)
        else user.typing.push(data.typing)
      },
      // A user who has reconnected has two entries until the leave delay has passed.
      onPresence: entries => (user.online = [...new Set(entries.map(({ key }) => key))].sort()),
      onReset: cause => user.resets.push(cause),
      onEnd: (cause, reason) => user.ends.push({ cause, reason }),
    })
  }
  /** Reports the socket as lost, and holds the next attempt back until `reconnect`. */
  user.disconnect = () => {
    network = new Promise(resolve => (user.reconnect = resolve))
    sockets[name].dispatchEvent(new CloseEvent('close', { code: 1006 }))
  }

  user.join()
  users[name] = user
  return user
}
