'use strict';
// The chat's browser client. It keeps each outgoing message until a node acknowledges it, fails over to
// another node when its own stops, and resends. It resumes each room from its last position in the history, and
// drops duplicates by message id. A refresh keeps the user and the rooms.

const $ = (id) => document.getElementById(id);
const make = (tag, cls, text) => {
  const node = document.createElement(tag);
  if (cls) node.className = cls;
  if (text !== undefined) node.textContent = text;
  return node;
};

const MAX_LINES = 400; // messages kept per room
const MAX_SCROLLED_LINES = 20000; // the same while the user reads older ones
const CONNECT_TIMEOUT = 8000; // ms to wait for the welcome on a new connection

const pageId = crypto.randomUUID?.() ?? 'u' + Math.random().toString(36).slice(2);
const me = { user: pageId, name: '', said: 0 };
const rooms = new Map();   // name -> the state that enterRoom creates
const outbox = new Map();  // id -> { room, text, at, over }: unacknowledged messages
const deletions = new Set(); // { room, id }: unacknowledged deletions
let addresses = [];        // all nodes, { name, port }
let current = null;        // name of the room that is shown
let link = null;           // the active connection
let next = null;           // the connection that will replace it
let picture = null;        // the latest state of the cluster panel
let lastReceipt = null;
let counter = 1;
let tries = 0;
let note = null;

// ---- connections ----------------------------------------------------------------------------------

const home = { name: null, port: Number(location.port) || 80 };

function connect(place) {
  const conn = { place, socket: null, waiting: new Map(), joined: new Set(), node: null, alive: true, going: false };
  const secure = location.protocol === 'https:' ? 'wss' : 'ws';
  conn.socket = new WebSocket(`${secure}://${location.hostname}:${place.port}/ws`);
  conn.timer = setTimeout(() => conn.socket.close(), CONNECT_TIMEOUT);
  conn.socket.onmessage = (frame) => { for (const event of JSON.parse(frame.data)) handleEvent(conn, event); };
  conn.socket.onclose = () => closed(conn);
  next = conn;
  return conn;
}

function request(conn, command, done) {
  const re = counter++;
  if (done) conn.waiting.set(re, done);
  conn.socket.send(JSON.stringify({ ...command, re }));
}

function closed(conn) {
  if (!conn.alive) return;
  conn.alive = false;
  clearTimeout(conn.timer);
  const done = [...conn.waiting.values()];
  conn.waiting.clear();
  for (const answer of done) answer({ is: 'lost' });
  if (conn === next) next = null;
  if (conn === link) link = null;
  if (!next && (!link || link.going)) reconnect();
  show();
}

// Schedules a connection to the next node, preferring nodes that are up, with exponential backoff.
function reconnect() {
  tries += 1;
  const up = (place) => (picture?.nodes.find((node) => node.name === place.name)?.state ?? 'up') === 'up';
  const all = addresses.length ? addresses : [home];
  const from = all.findIndex((place) => place.name === (reconnect.last ?? link?.node));
  const order = all.map((_, step) => all[(from + 1 + step) % all.length]);
  const place = (tries <= all.length && order.find(up)) || order[0];
  reconnect.last = place.name;
  const wait = tries <= 1 ? 0 : Math.min(2000, 120 * 2 ** Math.floor(tries / all.length));
  setTimeout(() => { if (!next && (!link || link.going)) connect(place); }, wait);
}

function move(conn) {
  conn.going = true;
  reconnect.last = conn.node;
  tries = 0;
  if (!next) reconnect();
  show();
}

// A new connection takes over once it has joined all rooms. The old one stays in use until then.
function welcome(conn, event) {
  clearTimeout(conn.timer);
  conn.node = event.node;
  addresses = event.nodes;
  home.name ??= event.node;
  for (const room of rooms.keys()) joinOver(conn, room);
  promoteIfReady(conn);
}

function joinOver(conn, room) {
  // The newest connection continues the history from here, so that two feeds never interleave.
  if (conn === (next ?? link)) rooms.get(room).feed = conn;
  request(conn, { do: 'join', user: me.user, name: me.name, room, after: rooms.get(room)?.position }, (answer) => {
    if (answer.is === 'ok') {
      conn.joined.add(room);
      promoteIfReady(conn);
    } else if (answer.is === 'failed' && conn.alive) {
      // A join can fail while the cluster changes. Retry after a delay.
      setTimeout(() => { if (conn.alive && rooms.has(room)) joinOver(conn, room); }, 400);
    }
  });
}

function promoteIfReady(conn) {
  if (conn !== next || [...rooms.keys()].some((room) => !conn.joined.has(room))) return;
  const old = link;
  next = null;
  link = conn;
  tries = 0;
  reconnect.last = null;
  if (old || promoteIfReady.before) notify(`Reconnected to ${conn.node}.`, 'good', 2500);
  promoteIfReady.before = true;
  watch();
  // Resend unacknowledged messages under their original ids.
  for (const [id, item] of outbox) if (!item.over?.alive) send(id, item);
  deletions.forEach(sendDeletion);
  if (old?.alive) retire(old);
  show();
  loadOlder();
}

// Closes the old connection. Its pending messages get 700 ms to be acknowledged, and are then resent.
function retire(old) {
  const end = () => { old.alive = false; old.socket.close(); for (const [id, item] of outbox) if (item.over === old) send(id, item); };
  const pending = [...outbox.values()].some((item) => item.over === old);
  if (pending) setTimeout(end, 700); else end();
}

function watch() {
  if (link?.socket.readyState === WebSocket.OPEN) link.socket.send(JSON.stringify({ do: 'watch', room: current }));
}

// ---- messages -------------------------------------------------------------------------------------

function say(text) {
  me.said += 1;
  const id = `${pageId}-${me.said}`;
  const item = { room: current, text, at: Date.now(), over: null };
  outbox.set(id, item);
  add(current, { id, user: me.user, name: me.name, text, at: item.at, origin: link?.node ?? '', waiting: true });
  showLog(true);
  if (link) send(id, item);
  show();
}

function send(id, item) {
  const conn = link;
  if (!conn || conn.socket.readyState !== WebSocket.OPEN) return;
  item.over = conn;
  request(conn, { do: 'say', user: me.user, name: me.name, room: item.room, id, text: item.text }, (answer) => {
    if (answer.is === 'sent') {
      outbox.delete(id);
      lastReceipt = { ...answer, room: item.room, node: conn.node };
      markAcknowledged(item.room, id);
      show();
    } else if (answer.is === 'failed' && outbox.has(id)) {
      setTimeout(() => { if (outbox.has(id) && link?.alive) send(id, item); }, 500);
    }
  });
}

function markAcknowledged(room, id) {
  const line = rooms.get(room)?.lines.find((one) => one.id === id);
  if (!line?.waiting) return;
  line.waiting = false;
  line.element?.classList.remove('waiting');
}

function deleteMessage(room, id) {
  const deletion = { room, id };
  deletions.add(deletion);
  if (link) sendDeletion(deletion);
}

function sendDeletion(deletion) {
  request(link, { do: 'delete', user: me.user, ...deletion }, (answer) => {
    if (answer.is !== 'lost') deletions.delete(deletion);
    if (answer.is === 'failed') notify(`Deleting the message failed: ${answer.why}`, '', 8000);
  });
}

// Requests the page before the oldest message shown, if the user has scrolled near it.
function loadOlder() {
  const name = current;
  const room = rooms.get(name);
  if (!link || !room?.before || !room.more || room.loading?.alive || $('log').scrollTop > 200) return;
  const before = room.before;
  room.loading = link;
  request(link, { do: 'older', room: name, before }, (page) => {
    room.loading = null;
    if (page.is !== 'older') { setTimeout(loadOlder, 1000); return; }
    // After a reset or a trim, the page would no longer adjoin the lines.
    if (room.before === before) {
      Object.assign(room, { before: page.first ?? before, more: page.more, trimmed: page.trimmed });
      page.deleted.forEach((deletion) => hide(room, deletion));
      const older = page.said.filter((said) => !room.deleted.has(keyOf(said)));
      dropLines(room, (line, index) => index >= room.stored && older.some((said) => said.id === line.id));
      const fresh = older.filter((said) => !room.ids.has(said.id) && room.ids.add(said.id));
      room.lines.unshift(...fresh);
      room.stored += fresh.length;
    }
    showLog();
  });
}

function handleEvent(conn, event) {
  const done = event.re != null && conn.waiting.get(event.re);
  if (done) {
    conn.waiting.delete(event.re);
    done(event);
    return;
  }
  const room = rooms.get(event.room);
  switch (event.is) {
    case 'welcome': welcome(conn, event); break;
    case 'said':
      add(event.room, { ...event.said, origin: event.origin });
      if (event.room === current) showLog();
      break;
    case 'past':
      if (room?.feed !== conn) break;
      room.before ??= event.first;
      event.said.forEach((said) => add(event.room, said));
      event.deleted?.forEach((deletion) => hide(room, deletion));
      room.position = event.position;
      if (event.room === current) showLog();
      break;
    case 'reset':
      if (room?.feed !== conn) break;
      // The missing records may include deletions, and scrolling back must not skip a hole.
      dropLines(room, (line) => !line.waiting);
      Object.assign(room, { before: null, more: true, trimmed: false });
      showLog();
      notify(`Some messages in #${event.room} may be missing (${event.cause}).`, '', 8000);
      break;
    case 'who':
      if (room && (conn === link || !link?.joined.has(event.room) || link.going)) {
        room.people = event.people;
        if (event.room === current) showPeople();
        showTop();
      }
      break;
    case 'cluster': if (conn === link) { picture = event.picture; showCluster(); showTop(); } break;
    case 'going': move(conn); break;
  }
}

// A room's lines are its stored messages in the history's order, then those that the history has yet to confirm.
function add(name, said) {
  const room = rooms.get(name);
  if (!room || room.deleted.has(keyOf(said))) return;
  const known = room.ids.has(said.id);
  if (known && said.user === me.user) markAcknowledged(name, said.id);
  const from = known ? room.lines.findIndex((line) => line.id === said.id) : -1;
  if (known && (!said.position || from < room.stored)) return;
  const line = known ? Object.assign(room.lines.splice(from, 1)[0], { position: said.position }) : said;
  room.ids.add(said.id);
  room.lines.splice(said.position ? room.stored++ : room.lines.length, 0, line);
  const excess = room.lines.length - (name === current && !atEnd() ? MAX_SCROLLED_LINES : MAX_LINES);
  if (excess > 0) {
    // One stored line stays, because scrolling back continues from its position.
    const count = room.stored ? Math.min(excess, room.stored - 1) : excess;
    dropLines(room, (_, index) => index < count);
    if (room.stored) Object.assign(room, { before: room.lines[0].position, more: true, trimmed: false });
  }
  if (name === current) return;
  if (!known && said.user !== me.user && room.position) room.unread += 1;
  showRooms();
}

function keyOf({ user, id }) { return JSON.stringify([user, id]); }

// The deletion is remembered, because a broadcast or an older page may still bring its message.
function hide(room, deletion) {
  room.deleted.add(keyOf(deletion));
  dropLines(room, (line) => line.id === deletion.id && line.user === deletion.user);
}

function dropLines(room, matches) {
  const dropped = new Set(room.lines.filter(matches));
  for (const line of dropped) {
    room.ids.delete(line.id);
    if (line.position) room.stored -= 1;
  }
  room.lines = room.lines.filter((line) => !dropped.has(line));
}

// ---- rooms ----------------------------------------------------------------------------------------

function enterRoom(name) {
  name = name.trim().replace(/^#+/, '').trim();
  if (!name) return;
  if (!rooms.has(name)) {
    rooms.set(name, {
      lines: [], stored: 0, ids: new Set(), deleted: new Set(), people: [], unread: 0,
      position: undefined, feed: null, // the newest record, and the connection that brings the next ones
      before: null, more: true, trimmed: false, loading: null, // the oldest record, and the state of scrolling back
    });
    for (const conn of [link, next]) if (conn?.alive && conn.node) joinOver(conn, name);
  }
  selectRoom(name);
}

function leaveRoom(name) {
  rooms.delete(name);
  for (const conn of [link, next]) {
    if (conn?.alive && conn.node) request(conn, { do: 'leave', user: me.user, room: name });
    conn?.joined.delete(name);
  }
  if (next) promoteIfReady(next);
  if (current === name) selectRoom([...rooms.keys()][0] ?? null);
  saveSession();
  show();
}

function selectRoom(name) {
  current = name;
  if (name) rooms.get(name).unread = 0;
  closeDrawers();
  watch();
  saveSession();
  show();
  showLog(true);
}

function saveSession() {
  const session = { user: me.user, name: me.name, names: [...rooms.keys()], shown: current };
  try { sessionStorage.setItem('session', JSON.stringify(session)); } catch { /* storage may be disabled */ }
}

// ---- rendering ------------------------------------------------------------------------------------

function hue(text) {
  let sum = 0;
  for (const letter of text) sum = (sum * 31 + letter.codePointAt(0)) % 360;
  return sum;
}

function avatar(user, name) {
  const node = make('span', 'face', [...name.trim()][0]?.toUpperCase() ?? '?');
  node.style.setProperty('--hue', hue(user));
  node.setAttribute('aria-hidden', 'true');
  return node;
}

function makeLine(said) {
  const line = make('li', said.user === me.user ? 'line mine' : 'line');
  if (said.waiting) line.classList.add('waiting');
  const from = make('div', 'from');
  const name = make('b', '', said.name || 'anonymous');
  name.dir = 'auto';
  const time = make('time', '', new Date(said.at).toLocaleTimeString([], { hour: '2-digit', minute: '2-digit' }));
  time.dateTime = new Date(said.at).toISOString();
  from.append(name, time);
  if (said.origin) from.append(make('span', 'tag', `via ${said.origin}`));
  const body = make('p', 'body', said.text);
  body.dir = 'auto';
  line.append(avatar(said.user, said.name || '?'), from, body);
  if (said.user === me.user) {
    const button = make('button', 'delete', 'Delete');
    button.type = 'button';
    button.onclick = () => deleteMessage(current, said.id);
    line.append(button);
  }
  return line;
}

function atEnd() { return $('log').scrollHeight - $('log').scrollTop - $('log').clientHeight < 80; }

const trimmedNote = make('li', 'note', 'Older messages are no longer stored.');

// Updates the log in place. It follows the newest message, unless the user is reading older ones.
function showLog(toEnd = atEnd()) {
  const log = $('log');
  const room = rooms.get(current);
  const lines = room?.lines ?? [];
  const anchor = toEnd ? null : lines.find(({ element }) => element?.offsetTop >= log.scrollTop)?.element;
  // Measured at the bottom, because a line loses its heading when an older one of the same user arrives.
  const bottom = () => anchor.offsetTop + anchor.offsetHeight;
  const offset = anchor && bottom() - log.scrollTop;
  if (lines.length && !lines.at(-1).element) $('newest').hidden = false;
  const wanted = new Set(room?.trimmed ? [trimmedNote] : []);
  lines.forEach((said, index) => {
    const before = lines[index - 1];
    said.element ??= makeLine(said);
    said.element.classList.toggle('more', before?.user === said.user && before.origin === said.origin && said.at - before.at < 120000);
    wanted.add(said.element);
  });
  for (const element of [...log.children]) if (!wanted.has(element)) element.remove();
  let place = log.firstChild;
  for (const element of wanted) {
    if (element === place) place = place.nextSibling; else log.insertBefore(element, place);
  }
  $('empty').hidden = lines.length > 0;
  if (toEnd) {
    log.scrollTop = log.scrollHeight;
    $('newest').hidden = true;
  } else if (anchor) log.scrollTop = bottom() - offset;
  loadOlder();
}

function showRooms() {
  const list = $('room-list');
  const rows = [...rooms].map(([name, room]) => {
    const row = make('li', name === current ? 'now' : room.unread ? 'unread' : '');
    const go = make('button', 'go');
    go.type = 'button';
    go.dataset.room = name;
    if (name === current) go.setAttribute('aria-current', 'true');
    const label = make('span', 'room-name', name);
    label.dir = 'auto';
    label.title = name;
    go.append(label);
    if (room.unread) {
      const count = make('span', 'count', room.unread > 99 ? '99+' : room.unread);
      count.setAttribute('aria-label', `${room.unread} unread`);
      go.append(count);
    }
    go.onclick = () => selectRoom(name);
    const leave = make('button', 'leave', '×');
    leave.type = 'button';
    leave.setAttribute('aria-label', `Leave ${name}`);
    leave.onclick = () => leaveRoom(name);
    row.append(go, leave);
    return row;
  });
  const focused = document.activeElement?.dataset?.room;
  list.replaceChildren(...rows);
  if (focused) list.querySelector(`[data-room="${CSS.escape(focused)}"]`)?.focus();
  $('unread-badge').hidden = ![...rooms.values()].some((room) => room.unread);
}

function showTop() {
  const room = rooms.get(current);
  $('title').textContent = current ?? 'No room';
  const people = room?.people.length ?? 0;
  const route = picture?.room?.name === current ? picture.room : null;
  const parts = [];
  if (room) parts.push(people === 1 ? '1 person' : `${people} people`);
  if (route) parts.push(route.router ? `router ${route.router}` : 'flooding while the view changes');
  if (link) parts.push(`connected to ${link.node}`);
  $('subtitle').textContent = parts.join(' · ');
  const fine = picture?.nodes.every((node) => node.state === 'up' && node.status === 'Ready');
  $('cluster-light').className = fine ? 'dot' : 'dot warn';
  document.title = current ? `#${current} · Muster chat` : 'Muster chat';
  $('me').textContent = link ? `${me.name} · on ${link.node}` : `${me.name} · not connected`;
  $('text').disabled = !current;
  $('text').placeholder = current ? `Message #${current}` : 'Join a room to talk';
}

function showPeople() {
  const people = rooms.get(current)?.people ?? [];
  $('people-count').textContent = people.length || '';
  $('people-list').replaceChildren(...people.map((person) => {
    const row = make('li');
    const name = make('span', 'who', (person.name || 'anonymous') + (person.user === me.user ? ' (you)' : ''));
    name.dir = 'auto';
    name.title = person.name;
    row.append(avatar(person.user, person.name || '?'), name, make('span', 'tag', person.node));
    return row;
  }));
}

const STATUS_CLASS = { Ready: 'good', Converging: 'warn', Rebalancing: 'warn' };

function chip(text, kind) { return make('span', kind ? `pill ${kind}` : 'pill', text); }

function fact(label, ...chips) {
  const row = make('div');
  const box = make('span', 'chips');
  box.append(...chips);
  row.append(make('span', '', label), box);
  return row;
}

function showCluster() {
  if (!picture) return;
  const room = picture.room;
  const facts = [];
  if (room && room.name === current) {
    facts.push(fact('Router', room.router ? chip(room.router, 'good') : chip('none (flooding)', 'warn')));
    const holders = Object.entries(room.holders);
    facts.push(fact('Members on', ...(holders.length ? holders.map(([node]) => chip(node)) : [chip('none')])));
    facts.push(fact('Routing table', ...(room.table.length ? room.table.map((node) => chip(node)) : [chip(room.router ? 'empty' : '–')])));
  }
  if (lastReceipt) {
    facts.push(fact('Last message', chip(lastReceipt.decision, lastReceipt.decision === 'targeted' ? 'good' : 'warn'), ...(lastReceipt.nodes == null ? [] : [chip(nodes(lastReceipt.nodes))])));
  }
  $('route').replaceChildren(...facts);
  const focused = document.activeElement?.dataset?.act;
  const alone = picture.nodes.filter((node) => node.state === 'up').length < 2;
  $('node-list').replaceChildren(...picture.nodes.map((node) => nodeCard(node, alone)));
  if (focused) document.querySelector(`[data-act="${CSS.escape(focused)}"]:not(:disabled)`)?.focus();
}

function nodes(count) { return count === 1 ? 'to 1 node' : `to ${count} nodes`; }

function nodeCard(node, alone) {
  const here = link?.node === node.name;
  const card = make('li', [here && 'here', node.state === 'down' && 'down'].filter(Boolean).join(' '));
  card.dataset.node = node.name;
  const head = make('div', 'node-head');
  head.append(make('b', '', node.name));
  const status = node.state === 'up' ? node.status : node.state;
  head.append(chip(status, node.state === 'up' ? STATUS_CLASS[node.status] ?? 'warn' : node.state === 'down' ? 'bad' : 'warn'));
  if (here) head.append(chip('you'));
  head.append(make('span', 'grow'));
  if (node.state === 'up') {
    const open = make('a', '', `:${node.port}`);
    open.href = `${location.protocol}//${location.hostname}:${node.port}/`;
    open.target = '_blank';
    open.rel = 'noopener';
    open.setAttribute('aria-label', `Open the page of ${node.name} in a new tab`);
    head.append(open);
  }
  card.append(head);
  if (node.view.length) {
    const sockets = node.sessions === 1 ? '1 connection' : `${node.sessions} connections`;
    card.append(make('div', 'facts', `view: ${node.view.join(', ')} · ${sockets}`));
  }
  const acts = make('div', 'acts');
  const act = (label, cls, command, off) => {
    const button = make('button', cls, label);
    button.type = 'button';
    button.dataset.act = `${label} ${node.name}`;
    button.setAttribute('aria-label', `${label} ${node.name}`);
    button.disabled = off;
    button.onclick = () => manage(label, node.name, command);
    acts.append(button);
  };
  const name = node.name;
  if (node.state === 'up') {
    act('Stop', '', { do: 'stop', node: name }, alone);
    act('Crash', 'danger', { do: 'stop', node: name, crash: true }, alone);
  } else if (node.state === 'down') {
    act('Start', 'start', { do: 'start', node: name }, false);
  }
  if (acts.childElementCount) card.append(acts);
  return card;
}

function manage(label, node, command) {
  if (!link) return;
  const began = performance.now();
  $('manage-note').textContent = `${label} ${node} …`;
  request(link, command, (answer) => {
    const took = Math.round(performance.now() - began);
    $('manage-note').textContent =
      answer.is === 'failed' ? `${label} ${node}: ${answer.why}`
        : answer.is === 'ok' ? `${label} ${node}: done in ${took} ms` : '';
  });
}

function notify(text, kind, time) {
  clearTimeout(note?.timer);
  note = { text, kind, timer: time ? setTimeout(() => { note = null; showBanner(); }, time) : 0 };
  showBanner();
}

function showBanner() {
  const banner = $('banner');
  const kept = outbox.size;
  const keep = kept ? ` ${kept === 1 ? '1 message is' : `${kept} messages are`} queued and will be sent.` : '';
  let text = '';
  let kind = '';
  if (!link) text = `Connecting to another node …${keep}`;
  else if (link.going) text = `${link.node} is stopping; moving to another node …`;
  else if (note) ({ text, kind } = note);
  banner.textContent = text;
  banner.className = kind;
  banner.hidden = !text;
}

function showReceipt() {
  const box = $('receipt');
  if (!lastReceipt) { box.textContent = ''; return; }
  const good = lastReceipt.decision === 'targeted';
  box.replaceChildren(chip(lastReceipt.decision, good ? 'good' : 'warn'),
    make('span', '', `Last message ${lastReceipt.nodes == null ? 'delivered' : `sent ${nodes(lastReceipt.nodes)}`}, acknowledged by ${lastReceipt.node}`));
}

function show() {
  showTop();
  showRooms();
  showPeople();
  showBanner();
  showReceipt();
  showCluster();
}

// ---- drawers and forms ----------------------------------------------------------------------------

const drawers = { 'open-rooms': 'rooms', 'open-people': 'people', 'open-cluster': 'cluster' };

function closeDrawers() {
  for (const [button, pane] of Object.entries(drawers)) {
    $(pane).classList.remove('open');
    $(button).setAttribute('aria-expanded', 'false');
  }
  $('shade').hidden = true;
}

for (const [button, pane] of Object.entries(drawers)) {
  $(button).onclick = () => {
    closeDrawers();
    $(pane).classList.add('open');
    $(button).setAttribute('aria-expanded', 'true');
    $('shade').hidden = false;
    $(pane).querySelector('.close').focus();
  };
  $(pane).querySelector('.close').onclick = () => { closeDrawers(); $(button).focus(); };
}
$('shade').onclick = closeDrawers;
document.addEventListener('keydown', (event) => { if (event.key === 'Escape') closeDrawers(); });

$('enter').onsubmit = (event) => {
  event.preventDefault();
  me.name = $('name').value.trim();
  if (!me.name || !$('first').value.trim()) { $('login-note').textContent = 'Enter a name and a room.'; return; }
  try { localStorage.setItem('name', me.name); } catch { /* storage may be disabled */ }
  start($('first').value.split(','));
};

function start(names, shown) {
  $('login').hidden = true;
  $('app').hidden = false;
  for (const room of names) enterRoom(room);
  selectRoom(shown ?? [...rooms.keys()][0] ?? null);
  connect(home);
  show();
  $('text').focus();
}

$('add-room').onsubmit = (event) => {
  event.preventDefault();
  enterRoom($('new-room').value);
  $('new-room').value = '';
  $('text').focus();
};

function resizeInput() {
  const text = $('text');
  text.style.height = 'auto';
  text.style.height = `${Math.min(160, text.scrollHeight + 2)}px`;
}

$('say').onsubmit = (event) => {
  event.preventDefault();
  const text = $('text').value.trim();
  if (!text || !current) return;
  say(text);
  $('text').value = '';
  resizeInput();
};
$('text').oninput = resizeInput;
$('text').onkeydown = (event) => {
  if (event.key === 'Enter' && !event.shiftKey && !event.isComposing) { event.preventDefault(); $('say').requestSubmit(); }
};
$('newest').onclick = () => { $('log').scrollTop = $('log').scrollHeight; $('newest').hidden = true; };
let following = true;
$('log').onscroll = () => {
  following = atEnd();
  if (following) $('newest').hidden = true;
  loadOlder();
};
// Keep the newest message visible when a banner, the on-screen keyboard or a rotation resizes the log.
new ResizeObserver(() => { if (following) $('log').scrollTop = $('log').scrollHeight; }).observe($('log'));

try { $('name').value = localStorage.getItem('name') ?? ''; } catch { /* storage may be disabled */ }
$('name').focus();

let session = null;
try { session = JSON.parse(sessionStorage.getItem('session')); } catch { /* storage may be disabled */ }
if (session) {
  Object.assign(me, { user: session.user, name: session.name });
  start(session.names, session.shown);
}
