// Polls the node for a snapshot and draws it. Names reach the page only as text nodes and attribute values.
'use strict';

const REFRESH_MS = 1000;
const SAMPLES = 60;
const CHARTS = [
  ['broadcasts', 'Broadcasts/s'], ['delivered', 'Deliveries/s'], ['flooded', 'Floods/s'],
  ['bytes_out', 'Bytes sent/s'], ['dropped', 'Drops/s'], ['gaps', 'Gaps/s'],
];
const ALARMS = new Set(['dropped', 'gaps']);
const ABSENT = {
  silent: ['warn', 'Not responding', 'It is connected but did not answer in time.'],
  stopped: ['idle', 'Stopped', 'It shut down in order.'],
  lost: ['bad', 'Down', 'Its link was lost without a goodbye.'],
};

const $ = (id) => document.getElementById(id);
const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumFractionDigits: 1 }).format;

// The previous counters and the recent rates, by node name, and the cluster's recent rates by counter.
let history = new Map();
const totals = new Map(CHARTS.map(([key]) => [key, []]));
let previous = { node: null, now_ms: 0 };

function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children);
  return made;
}

function chart(key, samples) {
  const make = (tag) => document.createElementNS('http://www.w3.org/2000/svg', tag);
  const [svg, area, line] = [make('svg'), make('polygon'), make('polyline')];
  const [top, last] = [Math.max(1, ...samples), Math.max(1, samples.length - 1)];
  const points = samples.map((value, index) => `${index},${(1 - value / top).toFixed(3)}`).join(' ');
  svg.setAttribute('viewBox', `0 0 ${last} 1`);
  svg.setAttribute('preserveAspectRatio', 'none');
  svg.setAttribute('aria-hidden', 'true');
  svg.classList.toggle('alarm', ALARMS.has(key) && samples.some((value) => value > 0));
  if (samples.length > 1) area.setAttribute('points', `0,1 ${points} ${last},1`);
  line.setAttribute('points', points);
  svg.append(area, line);
  return svg;
}

function append(samples, value) {
  samples.push(value);
  if (samples.length > SAMPLES) samples.shift();
}

// Turns each node's counters into rates. A counter that fell belongs to a restarted node, and counts as zero.
function sample(snapshot) {
  // Behind a load balancer, snapshots come from nodes with different clocks.
  const at = snapshot.node === previous.node && previous.at !== undefined
    ? previous.at + snapshot.now_ms - previous.now_ms : performance.now();
  const repeated = snapshot.node === previous.node && snapshot.now_ms === previous.now_ms;
  previous = { node: snapshot.node, now_ms: snapshot.now_ms, at };
  if (repeated) return;
  const [next, sums] = [new Map(), new Map()];
  for (const node of snapshot.nodes) {
    const before = history.get(node.name);
    if (!node.numbers) {
      if (before) next.set(node.name, before);
      continue;
    }
    const numbers = new Map(node.numbers);
    const rates = before?.rates ?? new Map(CHARTS.map(([key]) => [key, []]));
    for (const [key, samples] of before && at > before.at ? rates : []) {
      const rate = Math.max(0, (numbers.get(key) ?? 0) - (before.numbers.get(key) ?? 0)) * 1000 / (at - before.at);
      append(samples, rate);
      sums.set(key, (sums.get(key) ?? 0) + rate);
    }
    next.set(node.name, { numbers, rates, at });
  }
  history = next;
  for (const [key, sum] of sums) append(totals.get(key), sum);
}

const latest = (samples) => (samples?.length ? compact(samples.at(-1)) : '–');

// Returns the node's colour, its label and the explanation.
function health(node) {
  if (node.state !== 'reported') return ABSENT[node.state];
  if (node.not_serving.length) return ['warn', 'Not serving', `Not serving: ${node.not_serving.join('; ')}.`];
  if (new Map(node.numbers).get('minority')) return ['warn', 'Minority', 'Serving, but cut off from the majority of the nodes.'];
  const waits = node.unsafe_to_restart.join('; ');
  return ['good', 'Serving', waits && `${node.status}, but not safe to restart: ${waits}.`];
}

function nodeRow(node, me) {
  const [colour, label, why] = health(node);
  const row = element('div', 'node',
    element('span', 'name', element('bdi', '', node.name), element('span', 'soft', node.name === me ? ' (this node)' : ''),
      element('bdi', 'soft', node.zone ? ` in ${node.zone}` : '')),
    element('span', 'health', element('span', `pill ${colour}`, label)));
  row.dataset.node = node.name;
  const cell = (title, text, ...rest) => {
    const made = element('span', '', element('span', 'value', element('span', '', text), ...rest));
    made.dataset.label = title;
    row.append(made);
  };
  if (node.numbers) {
    const [numbers, rates, bar] = [new Map(node.numbers), history.get(node.name)?.rates, element('i')];
    bar.style.width = `${100 * node.share}%`;
    cell('Ring share', `${(100 * node.share).toFixed(1)}%`, element('span', 'bar', bar));
    for (const [title, key] of [['Groups', 'groups'], ['Members', 'members'], ['Queued', 'backlog']]) {
      cell(title, compact(numbers.get(key) ?? 0));
    }
    cell('Deliveries/s', latest(rates?.get('delivered')), chart('delivered', rates?.get('delivered') ?? []));
    cell('Drops/s', latest(rates?.get('dropped')));
  }
  if (why) row.append(element('p', 'why soft', why));
  return row;
}

function cacheBlock(cache) {
  const cells = cache.cells.map(([number, state, owners]) => {
    const cell = element('i', state);
    cell.title = `partition ${number}: ${state}; owners ${owners || 'unknown'}`;
    return cell;
  });
  const shown = cells.length < cache.partitions ? ` (${cells.length} shown)` : '';
  const exposed = cache.single_zone ? ` · ${cache.single_zone} in one zone only` : '';
  const facts = `${cache.complete} of ${cache.partitions} partitions replicated${shown}${exposed} · `
    + `${compact(cache.records)} records, ${compact(cache.bytes)} bytes on this node`;
  return element('div', 'cache', element('h3', '', cache.name), element('p', 'soft', facts), element('div', 'cells', ...cells));
}

function age(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min']].find(([size]) => seconds >= size) ?? [1, 's'];
  return `${Math.floor(seconds / size)} ${unit} ago`;
}

function draw(snapshot) {
  const nodes = snapshot.nodes.filter((node) => node.state !== 'stopped');
  const serving = nodes.filter((node) => health(node)[0] === 'good').length;
  document.title = `${snapshot.scope} · Muster`;
  $('scope').textContent = snapshot.scope;
  $('viewpoint').textContent = `As seen from ${snapshot.node}. Charts cover up to the last minute.`;
  const verdict = `${serving} of ${nodes.length} nodes serving`;
  if ($('verdict').textContent !== verdict) $('verdict').textContent = verdict;
  $('verdict').className = `pill ${serving === nodes.length ? 'good' : 'warn'}`;
  $('charts').replaceChildren(...CHARTS.map(([key, title]) => element('div', 'card',
    element('h2', '', title), element('strong', '', latest(totals.get(key))), chart(key, totals.get(key)))));
  $('nodes').replaceChildren(...snapshot.nodes.map((node) => nodeRow(node, snapshot.node)));
  $('cache-card').hidden = !snapshot.caches?.length;
  $('caches').replaceChildren(...(snapshot.caches ?? []).map(cacheBlock));
  $('events').replaceChildren(...snapshot.events.map(([at, text]) => element('li', '',
    element('span', '', text), element('span', 'soft', age(snapshot.now_ms - at)))));
}

// Keeps the page's own query, which may carry the application's credentials.
function request(name, value, timeout) {
  const url = new URL(location.href);
  url.searchParams.set(name, value);
  return fetch(url, { signal: AbortSignal.timeout(timeout) });
}

async function refresh() {
  try {
    const response = await request('muster-status', '', 5000);
    if (!response.ok) throw new Error(`status ${response.status}`);
    const snapshot = await response.json();
    sample(snapshot);
    draw(snapshot);
    $('offline').hidden = true;
  } catch (error) {
    $('offline').textContent = `This node does not answer (${error.message}). The page shows its last state and keeps trying.`;
    $('offline').hidden = false;
  }
  document.body.classList.toggle('stale', !$('offline').hidden);
  setTimeout(refresh, REFRESH_MS);
}

$('lookup').addEventListener('submit', async (event) => {
  event.preventDefault();
  const group = $('group').value;
  const answer = await request('muster-group', group, 15000).then((response) => response.text(), (error) => error.message);
  $('explanation').className = '';
  $('explanation').replaceChildren(element('strong', '', element('bdi', '', group)), `: ${answer}`);
});

refresh();
