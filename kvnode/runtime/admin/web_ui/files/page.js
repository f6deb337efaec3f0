// The web UI: polls cluster.json and renders it.
//
// Invariants:
// - Every string from the server is inserted as text, never as markup. Users choose key names.
// - Table rows and list items are updated in place, so focus and text selection survive a refresh.
// - The cluster is shown as healthy only on current data. If this node stops responding, the page
//   greys out its data and links to the other nodes.

import { restorePlace } from "./place.js";

const POLL_MS = 2000;
const TIMEOUT_MS = 5000;
const MINUTE = { seconds: 60, label: (ago) => `−${ago} s` };
const HOUR = { seconds: 3600, label: (ago) => `−${ago / 60} min` };
const HIGH_LOAD = 0.8;
const HOT_KEYS_SHOWN = 5;
const RACKS_SHOWN = 4;
const NO_VALUE = "–";

// ---- Formatting ----

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const precise = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const rough = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 2 });
const estimate = (count) => (count === null ? NO_VALUE : `≈ ${(count < 1000 ? whole : rough).format(count)}`);
const percent = (share) => `${(share < 0.01 ? precise : whole).format(100 * share)}%`;
const rate = (perS) => (perS < 10 ? precise : whole).format(perS);
const plural = (count, noun) => `${whole.format(count)} ${noun}${count === 1 ? "" : "s"}`;
const abridged = (names) => (names.length > 6 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} others` : names.join(", "));

function duration(ms) {
  if (!ms) return NO_VALUE;
  // Two significant digits round 995 ms up to a second.
  return ms < 995 ? `${precise.format(ms)} ms` : `${precise.format(ms / 1000)} s`;
}

function ttl(seconds) {
  if (!seconds) return "none";
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([each]) => seconds % each === 0) ?? [1, "s"];
  return `${whole.format(seconds / length)} ${unit}`;
}

function elapsed(seconds) {
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([each]) => seconds >= 2 * each) ?? [1, "s"];
  return `${Math.floor(seconds / length)} ${unit}`;
}

function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${rate(bytes / 1000 ** power)} ${units[power]}`;
}

// ---- DOM helpers ----

const byId = (id) => document.getElementById(id);

function element(tag, ...children) {
  const created = document.createElement(tag);
  created.append(...children);
  return created;
}

function svg(tag, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

/** Split text into strings and code elements. Commands are enclosed in backticks. */
function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", part) : part));
}

/** Give `parent` one child per item, reusing the child that has the same key. */
function renderList(parent, items, keyOf, render) {
  const unused = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const children = items.map((item) => {
    const key = keyOf(item);
    const child = unused.get(key) ?? element({ TBODY: "tr", SPAN: "a" }[parent.tagName] ?? "li");
    unused.delete(key);
    child.dataset.key = key;
    render(child, item);
    return child;
  });
  for (const child of [...parent.children]) if (!children.includes(child)) child.remove();
  children.forEach((child, index) => {
    // Moving an element takes its focus, so the others move past the focused one.
    while (child.contains(document.activeElement) && parent.children[index] !== child) parent.append(parent.children[index]);
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  });
}

/** Render a table body. `header` builds the first cell of a new row, and `cells` returns the texts of the others. */
function renderTable(id, items, { keyOf, header = (item) => [keyOf(item)], cells, decorate = () => {} }) {
  const body = byId(id);
  const columns = [...body.parentElement.tHead.rows[0].cells].slice(1);
  renderList(body, items, keyOf, (row, item) => {
    if (!row.firstChild) {
      row.append(Object.assign(element("th", ...header(item)), { scope: "row" }));
      for (const column of columns) {
        const cell = row.insertCell();
        cell.className = column.className;
        cell.dataset.column = column.textContent;
      }
    }
    cells(item).forEach((text, index) => setText(row.cells[index + 1], text));
    decorate(row, item);
  });
}

const loadLevel = (load) => (load > 1 ? "bad" : load > HIGH_LOAD ? "warn" : "");

// ---- Status and summary ----

function renderStatus({ urgency, title, text, findings, otherNodes = [] }) {
  byId("status").dataset.urgency = urgency;
  setText(byId("title"), title);
  setText(byId("explanation"), text);
  renderList(byId("other-nodes"), otherNodes, (node) => `${node.id} ${node.page}`, (link, node) => {
    setText(link, node.id);
    link.href = `${location.protocol}//${node.page}/`;
  });
  renderList(byId("findings"), findings, (finding) => finding.what + finding.todo, (item, finding) => {
    item.dataset.urgency = finding.urgency;
    if (!item.firstChild) item.append(element("strong", finding.what), " ", ...withCode(finding.todo));
  });
}

function renderStat(name, value, detail, level = "") {
  const stat = byId(`stat-${name}`);
  setText(stat, value);
  setText(stat.nextElementSibling, detail);
  stat.dataset.level = level;
}

function renderSummary({ nodes, partitions, storage, work, keyspaces }) {
  const up = nodes.filter((node) => node.state === "up" || node.state === "unproven").length;
  const versions = [...new Set(nodes.map((node) => node.version).filter(Boolean))].sort();
  renderStat("nodes", `${up} / ${nodes.length}`, `version ${versions.join(", ")}`, up < nodes.length ? "warn" : "");

  const { total, degraded, unavailable } = partitions;
  renderStat(
    "partitions",
    `${whole.format(total - unavailable)} / ${whole.format(total)}`,
    degraded || unavailable ? `${whole.format(degraded)} degraded` : "all replicas up",
    unavailable ? "bad" : degraded ? "warn" : "",
  );

  const [all] = work.operations;
  renderStat("throughput", `${rate(all.per_s)} ops/s`, `${rate(all.failed_per_s)} errors/s`);
  renderStat("latency", duration(all.p99_ms), all.per_s ? `p50 ${duration(all.p50_ms)}` : "no requests");
  const keys = new Set([storage.keys_min, storage.keys_max].map(compact.format));
  renderStat("keys", [...keys].join("–"), `in ${plural(keyspaces.length, "keyspace")}`);
  const reporting = nodes.filter((node) => node.bytes !== undefined).length;
  renderStat("disk", size(storage.bytes), `on ${plural(reporting, "node")}`);
}

// ---- Tables and lists ----

/** The label and colour of each node state. */
const NODE_STATES = {
  up: ["Up", "good"],
  unproven: ["Catching up", "warn"],
  starting: ["Starting", "warn"],
  stopping: ["Stopping", "warn"],
  refusing: ["Rejecting requests", "bad"],
  down: ["Down", "bad"],
  silent: ["Not responding", "bad"],
  cut_off: ["Unreachable", "bad"],
  unheard: ["Isolated", "bad"],
};

function renderNodes(nodes) {
  const stateOf = (node) => NODE_STATES[node.state] ?? [node.state, "warn"];
  const problemsFirst = [...nodes].sort((a, b) => (a.state === "up") - (b.state === "up"));
  renderTable("nodes", problemsFirst, {
    keyOf: (node) => node.id,
    header(node) {
      const button = Object.assign(element("button", node.id), { type: "button", title: "Highlight on the ring" });
      button.addEventListener("click", () => {
        selectedNode = selectedNode === node.id ? "" : node.id;
        renderSelection();
      });
      return [button];
    },
    cells(node) {
      // A node that is down reports nothing.
      const hasStatus = node.bytes !== undefined;
      const outage = node.outage ? ` for ${node.outage.is_exact ? "" : "at least "}${elapsed(node.outage.seconds)}` : "";
      return [
        stateOf(node)[0] + outage + (node.why ? `: ${node.why}` : ""),
        node.address,
        node.rack || NO_VALUE,
        node.version || NO_VALUE,
        percent(node.share),
        hasStatus ? whole.format(node.records) : NO_VALUE,
        hasStatus ? size(node.bytes) : NO_VALUE,
        node.reclaimable_bytes ? size(node.reclaimable_bytes) : NO_VALUE,
        node.free_bytes ? size(node.free_bytes) : NO_VALUE,
        hasStatus ? size(node.memory_bytes) : NO_VALUE,
        hasStatus ? rate(node.per_s) : NO_VALUE,
        hasStatus ? percent(node.load) : NO_VALUE,
      ];
    },
    decorate(row, node) {
      row.dataset.reporting = node.bytes !== undefined;
      Object.assign(row.cells[1].dataset, { state: node.state, tone: stateOf(node)[1] });
      row.lastChild.dataset.level = loadLevel(node.load);
    },
  });
}

function renderGroups({ groups, nodes }) {
  byId("groups-card").hidden = !groups.length;
  const byName = new Map(nodes.map((node) => [node.id, node]));
  renderList(byId("groups"), groups, (group) => JSON.stringify(group.nodes), (item, group) => {
    if (!item.firstChild) item.append(...group.nodes.map((id) => element("span", id)), element("small"));
    const members = group.nodes.map((id) => byName.get(id));
    members.forEach((node, index) => item.children[index].classList.toggle("offline", node.offline));
    item.dataset.health = group.health;
    const load = Math.max(...members.map((node) => node.load ?? 0));
    setText(item.lastChild, `${group.health[0].toUpperCase()}${group.health.slice(1)}, load ${percent(load)}`);
  });
}

function renderRegions(links) {
  byId("regions").hidden = !links.length;
  setText(byId("location"), links.length ? "Region/rack" : "Rack");
  renderTable("region-links", links, { keyOf: ([name]) => name, cells: ([, ...cells]) => cells });
}

function renderKeyspaces(keyspaces) {
  function statusOf({ partitions: { unavailable, degraded } }) {
    if (unavailable) return [`${plural(unavailable, "partition")} unavailable`, "bad"];
    return degraded ? ["Degraded", "warn"] : ["Healthy", "good"];
  }
  renderTable("keyspaces", keyspaces, {
    keyOf: (keyspace) => keyspace.name,
    cells: (keyspace) => [
      statusOf(keyspace)[0],
      estimate(keyspace.estimated_keys),
      String(keyspace.n),
      keyspace.consistency ?? `${keyspace.r} / ${keyspace.w}`,
      keyspace.sloppy ? "sloppy" : "strict",
      keyspace.resolve,
      keyspace.durability,
      keyspace.isolate_commands ? "on" : "off",
      ttl(keyspace.ttl_s),
      ttl(keyspace.feed_s),
    ],
    decorate(row, keyspace) {
      row.cells[1].dataset.tone = statusOf(keyspace)[1];
    },
  });
}

function renderSizeLimits(keyspaces) {
  byId("size-limits").hidden = !keyspaces.length;
  renderTable("usage", keyspaces, {
    keyOf: (keyspace) => keyspace.name,
    cells: ({ usage, max_bytes, evict }) => [
      size(usage.bytes),
      size(max_bytes),
      evict,
      usage.hit_rate === null ? NO_VALUE : percent(usage.hit_rate),
      whole.format(usage.evictions),
      whole.format(usage.waiting_tombstones),
    ],
  });
}

function renderOperations(operations) {
  renderTable("operations", operations, {
    keyOf: (each) => each.operation,
    cells: (each) => [rate(each.per_s), duration(each.p50_ms), duration(each.p99_ms), rate(each.failed_per_s)],
    decorate(row, each) {
      row.lastChild.dataset.level = each.failed_per_s ? "bad" : "";
    },
  });
}

function browserLink(query, content) {
  return Object.assign(element("a", content), { href: `keys.html#${new URLSearchParams(query)}` });
}

function renderHotKeys(keys) {
  renderTable("keys", keys.slice(0, HOT_KEYS_SHOWN), {
    keyOf: (each) => JSON.stringify([each.keyspace, each.collection, each.key]),
    header(each) {
      const parents = [each.collection, each.keyspace === "default" ? "" : each.keyspace].filter(Boolean);
      const query = { view: "key", keyspace: each.keyspace, collection: each.collection, key: each.key };
      return [browserLink(query, element("bdi", each.key)), ...parents.map((name) => element("small", " in ", element("bdi", name)))];
    },
    cells: (each) => [rate(each.per_s), percent(each.share)],
  });
}

function renderTasks(tasks) {
  renderList(byId("tasks"), tasks, (task) => `${task.what} ${task.view}`, (item, task) => {
    const texts = [task.what, whole.format(task.count), ...task.lines];
    if (!item.firstChild && task.view) item.append(browserLink({ view: task.view }, task.what));
    while (item.children.length > texts.length) item.lastChild.remove();
    while (item.children.length < texts.length) item.append(element(item.children.length < 2 ? "span" : "small"));
    texts.forEach((text, index) => setText(item.children[index], text));
  });
}

function renderEvents(events) {
  // Repeated texts are numbered from the oldest, so that a new event leaves the other items in place.
  const keyOf = (event) => `${events.slice(events.indexOf(event)).filter(({ text }) => text === event.text).length} ${event.text}`;
  renderList(byId("events"), events, keyOf, (item, event) => {
    if (!item.firstChild) item.append(element("span", event.text), element("small"), element("small"));
    const [text, age, observers] = item.children;
    text.dataset.tone = { down: "bad", up: "good" }[event.kind] ?? "";
    setText(age, `${elapsed(event.age_s)} ago`);
    age.title = new Date(updatedAt - 1000 * event.age_s).toLocaleString();
    setText(observers, event.kind === "down" ? `Seen by ${abridged(event.seen_by)}` : "");
  });
}

function renderHeadroom({ headroom, nodes, partitions, region_links: links, fatal_failures: fatal }) {
  setText(byId("fatal-failures"), `With all nodes up: ${fatal[0].toLowerCase()}${fatal.slice(1)}.`);
  const racks = headroom.slice(1);
  if (racks.length > RACKS_SHOWN) racks.sort((a, b) => b.unread - a.unread || b.load - a.load);
  const scenarios = [...headroom.slice(0, 1), ...racks.slice(0, RACKS_SHOWN)].map((impact) => ({
    ...impact,
    label: impact.rack ? `If ${links ? "" : "rack "}${impact.rack} fails` : `If ${impact.nodes[0]} fails`,
  }));
  const [busiest] = nodes.filter((node) => typeof node.load === "number").sort((a, b) => b.load - a.load);
  if (busiest && headroom.length) scenarios.unshift({ label: "Now", busiest: busiest.id, load: busiest.load, unread: partitions.unavailable });
  renderList(byId("headroom"), scenarios, (scenario) => JSON.stringify([scenario.rack]), (item, scenario) => {
    if (!item.firstChild) {
      const meter = Object.assign(element("div", element("span")), { className: "meter" });
      item.append(element("span"), element("span"), meter, element("small"));
    }
    const [label, load, meter, detail] = item.children;
    setText(label, scenario.label);
    setText(load, scenario.busiest ? `${percent(scenario.load)} on ${scenario.busiest}` : "no node left");
    setText(detail, scenario.unread ? `${plural(scenario.unread, "partition")} unavailable` : "All partitions available");
    detail.dataset.level = scenario.unread ? "bad" : "";
    meter.dataset.level = scenario.busiest ? loadLevel(scenario.load) : "bad";
    meter.firstChild.style.width = `${scenario.busiest ? Math.min(100, 100 * scenario.load) : 100}%`;
  });
}

// ---- Charts ----

/** Return round values for a y axis that starts at zero and includes `max`. */
function axisTicks(max) {
  const magnitude = 10 ** Math.floor(Math.log10(max / 4));
  const step = magnitude * [1, 2, 5, 10].find((factor) => 4 * factor * magnitude >= max);
  return Array.from({ length: Math.ceil(max / step) + 1 }, (_, index) => index * step);
}

/** Draw a line chart. Each series has points of [seconds ago, value], where null leaves a gap. `label` formats a value. */
function drawChart(id, span, series, label) {
  const chart = byId(id);
  const { width, height } = chart.getBoundingClientRect();
  const [left, right, top, bottom] = [50, width - 14, 8, height - 22];
  const ticks = axisTicks(Math.max(1, ...series.flatMap(({ points }) => points.map(([, value]) => value))));
  const x = (ago) => (right - ((right - left) * ago) / span.seconds).toFixed(1);
  const y = (value) => (bottom - ((bottom - top) * value) / ticks.at(-1)).toFixed(1);
  const shapes = ticks.flatMap((tick) => [
    svg("line", { x1: left, x2: right, y1: y(tick), y2: y(tick), class: tick ? "" : "axis" }),
    svg("text", { x: left - 6, y: y(tick), dy: "0.35em", "text-anchor": "end" }, tick ? label(tick) : "0"),
  ]);
  for (let ago = span.seconds; ago >= 0; ago -= span.seconds / 4) {
    shapes.push(
      svg("line", { x1: x(ago), x2: x(ago), y1: bottom, y2: bottom + 4, class: "axis" }),
      svg("text", { x: x(ago), y: bottom + 17, "text-anchor": "middle" }, ago ? span.label(ago) : "now"),
    );
  }
  for (const { points, style = "", filled = false } of series) {
    const line = points.map(([ago, value], index) => {
      if (value === null) return "";
      const continues = index > 0 && points[index - 1][1] !== null;
      return continues ? `L${x(ago)},${y(value)}` : `M${x(ago)},${y(value)}h0`;
    }).join("");
    if (filled && line) shapes.push(svg("path", { d: `${line}V${bottom}H${x(points[0][0])}Z`, class: "area" }));
    shapes.push(svg("path", { d: line, class: `series ${style}` }));
  }
  chart.replaceChildren(...shapes);
}

function drawCharts() {
  if (!cluster) return;
  const { history, minute, hour, uncharted } = cluster.work;
  for (const note of document.querySelectorAll(".uncharted")) {
    setText(note, uncharted.length ? `The requests to ${abridged(uncharted)} are not included.` : "");
  }
  const points = (values, step) => values.map((value, index) => [step * (values.length - 1 - index), value]);
  const latency = ({ p50_ms, p99_ms, step_s }) => [{ points: points(p99_ms, step_s), style: "second" }, { points: points(p50_ms, step_s) }];
  drawChart("throughput", MINUTE, [{ points: points(history, 1), filled: true }], compact.format);
  drawChart("latency", MINUTE, latency(minute), duration);
  drawChart("throughput-hour", HOUR, [{ points: points(hour.per_s, hour.step_s), filled: true }], compact.format);
  drawChart("latency-hour", HOUR, latency(hour), duration);
}

// ---- Ring ----

/** The state for each letter of `ring_health`, and its outer radius. Worse states stick out further. */
const SECTOR_STATES = { h: ["healthy", 87], d: ["degraded", 92], u: ["unavailable", 99] };

let ring = { epoch: -1, rows: [], moving: [] };
let drawnRing = "";
let selectedNode = "";

const polar = (radius, turn) =>
  `${(radius * Math.sin(2 * Math.PI * turn)).toFixed(2)},${(-radius * Math.cos(2 * Math.PI * turn)).toFixed(2)}`;

/** Return one arc for each run of equal values. `describe` returns its outer radius, inner radius and attributes. */
function arcs(values, describe) {
  const paths = [];
  let start = 0;
  values.forEach((value, index) => {
    if (index + 1 < values.length && values[index + 1] === value) return;
    if (value !== undefined) {
      const [outer, inner, attributes] = describe(value);
      // SVG draws nothing for an arc that ends where it starts, so a full circle stops just short.
      const from = start / values.length;
      const to = Math.min((index + 1) / values.length, from + 0.9999);
      const large = Number(to - from > 0.5);
      const d = `M${polar(outer, from)}A${outer},${outer} 0 ${large} 1 ${polar(outer, to)}` +
        `L${polar(inner, to)}A${inner},${inner} 0 ${large} 0 ${polar(inner, from)}Z`;
      paths.push(svg("path", { d, ...attributes }));
    }
    start = index + 1;
  });
  return paths;
}

function renderRing({ nodes, partitions, ring_health: health }) {
  const states = ["healthy", "degraded", "unavailable", ...(partitions.rebalancing ? ["rebalancing"] : [])];
  renderList(byId("ring-counts"), states, (state) => state, (item, state) => {
    item.dataset.health = state;
    if (!item.firstChild) item.append(state[0].toUpperCase() + state.slice(1), " ", element("strong"));
    setText(item.lastChild, whole.format(partitions[state]));
  });

  // The ring can have thousands of arcs, so it is redrawn only when it changes.
  const signature = JSON.stringify([ring.epoch, health, nodes.map((node) => node.offline)]);
  if (signature === drawnRing) return;
  drawnRing = signature;
  const shapes = arcs([...health], (letter) => {
    const [state, outer] = SECTOR_STATES[letter];
    return [outer, 71, { "data-health": state }];
  });
  const depth = Math.max(...ring.rows.map((row) => row.length));
  const width = 21 / Math.max(3, depth);
  for (let level = 0; level < depth; level += 1) {
    const outer = 68 - level * width;
    shapes.push(...arcs(ring.rows.map((row) => nodes[row[level]]), (node) =>
      [outer, outer - 0.8 * width, { "data-node": node.id, class: node.offline ? "offline" : "" }]));
  }
  const moving = new Set(ring.moving);
  shapes.push(
    ...arcs(ring.rows.map((_, index) => moving.has(index) || undefined), () => [45, 41, { "data-health": "rebalancing" }]),
    svg("text", { y: 3 }, whole.format(partitions.total)),
    svg("text", { y: 17 }, "partitions"),
  );
  byId("ring").replaceChildren(...shapes);
}

function renderSelection() {
  if (!cluster.nodes.some((node) => node.id === selectedNode)) selectedNode = "";
  for (const button of document.querySelectorAll("#nodes button")) {
    button.setAttribute("aria-pressed", String(button.textContent === selectedNode));
  }
  for (const path of document.querySelectorAll("#ring [data-node]")) {
    path.classList.toggle("selected", path.dataset.node === selectedNode);
  }
  const hint = selectedNode ? `The replicas on ${selectedNode} are highlighted.` : "Select a node to highlight its replicas.";
  setText(byId("legend"), `The inner rings show replicas, with gaps for those that are down. ${hint}`);
}

// ---- Polling ----

let cluster = null;
let updatedAt = Date.now();

function render(response) {
  const isFirst = !cluster;
  cluster = response;
  updatedAt = Date.now();
  if (cluster.ring) ring = { ...cluster.ring, epoch: cluster.epoch };
  const [, ...operations] = cluster.work.operations;
  document.body.dataset.connection = "live";
  document.title = `${{ none: "✓", soon: "!", now: "✕" }[cluster.urgency]} ${cluster.cluster} · kvnode`;
  setText(byId("cluster"), `Cluster ${cluster.cluster}`);
  setText(byId("source"), `Connected to ${cluster.node} · topology version (epoch) ${cluster.epoch}`);
  setText(byId("freshness"), "Live");
  renderStatus(cluster);
  renderSummary(cluster);
  renderRegions(cluster.region_links ?? []);
  renderGroups(cluster);
  renderNodes(cluster.nodes);
  renderKeyspaces(cluster.keyspaces);
  renderSizeLimits(cluster.keyspaces.filter((keyspace) => keyspace.usage));
  renderOperations(operations);
  renderHotKeys(cluster.keys);
  renderTasks(cluster.under_way);
  renderHeadroom(cluster);
  renderRing(cluster);
  renderSelection();
  renderEvents(cluster.events);
  drawCharts();
  if (isFirst) restorePlace();
}

/** Show that a poll failed. `reason` is the node's error message, or empty if it did not respond. */
function renderFailure(reason) {
  const ageMs = Date.now() - updatedAt;
  if (ageMs < TIMEOUT_MS && !reason) return;
  document.title = "? kvnode";
  const title = reason ? `Cannot load the cluster status: ${reason}` : "This node is not responding";
  const otherNodes = cluster?.nodes.filter((node) => node.id !== cluster.node) ?? [];
  const text = cluster ? `The data below is out of date.${otherNodes.length ? " Try another node:" : ""}` : "";
  renderStatus({ urgency: "soon", title, text, findings: [], otherNodes });
  if (!cluster) return;
  document.body.dataset.connection = "stale";
  setText(byId("freshness"), `Updated ${Math.round(ageMs / 1000)} s ago`);
}

async function poll() {
  let body;
  try {
    const response = await fetch(`cluster.json?epoch=${ring.epoch}`, { signal: AbortSignal.timeout(TIMEOUT_MS), cache: "no-store" });
    if (!response.ok) return renderFailure((await response.text()).trim());
    body = await response.json();
  } catch {
    return renderFailure("");
  }
  return render(body);
}

/** Poll while the tab is visible, one request at a time, and at once when it becomes visible again. */
async function run() {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());
  for (;;) {
    if (!document.hidden) await poll().catch(reportError);
    await new Promise((resolve) => {
      wake = resolve;
      setTimeout(resolve, POLL_MS);
    });
  }
}

window.addEventListener("resize", drawCharts);
run();
