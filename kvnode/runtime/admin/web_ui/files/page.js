// Shows what the node tells of its cluster (cluster.json), again and again.
//
// Laws: whatever was told is set as text, never as markup; what did not change is left alone, so that
// focus and selection stay; a node that no longer answers is said to be silent, and others are named.

const EVERY_MS = 2000;
const SILENT_MS = 5000;
const TIGHT = 0.8;
const COLOURS = ["#3b7dd8", "#e08a1e", "#2e9e6b", "#c8508f", "#7a5fd0", "#b8a12a", "#31a3b5", "#d1604a"];

const byId = (id) => document.getElementById(id);
const plain = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const fine = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const percent = (share) => `${(share < 0.01 ? fine : plain).format(100 * share)} %`;
const rate = (perS) => (perS < 10 ? fine : plain).format(perS);
const time = (ms) => (ms === 0 ? "–" : ms < 1000 ? `${fine.format(ms)} ms` : `${fine.format(ms / 1000)} s`);

function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${fine.format(bytes / 1000 ** power)} ${units[power]}`;
}

// ---- elements --------------------------------------------------------------------------------

function make(tag, ...children) {
  const made = document.createElement(tag);
  made.append(...children);
  return made;
}

function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Text in which `commands` stand between backticks. */
function worded(text) {
  return text.split("`").map((part, place) => (place % 2 ? make("code", part) : part));
}

/** Make the children of `parent` those of `items`: one each, kept while its name stays. */
function list(parent, items, name, fill) {
  const left = new Map([...parent.children].map((child) => [child.dataset.name, child]));
  items.forEach((item, place) => {
    const key = name(item);
    const child = left.get(key) ?? document.createElement(parent.tagName === "TBODY" ? "tr" : "li");
    left.delete(key);
    child.dataset.name = key;
    fill(child, item);
    if (parent.children[place] !== child) parent.insertBefore(child, parent.children[place] ?? null);
  });
  for (const gone of left.values()) gone.remove();
}

/** Have a row show these texts, the first as its head. */
function cells(row, texts) {
  while (row.children.length < texts.length) {
    const cell = document.createElement(row.children.length ? "td" : "th");
    if (!row.children.length) cell.scope = "row";
    row.append(cell);
  }
  texts.forEach((text, place) => say(row.children[place], text));
}

function bar(load) {
  const fill = make("span");
  const made = make("span", fill);
  made.className = "bar";
  made.setAttribute("aria-hidden", "true");
  fillBar(made, load);
  return made;
}

function fillBar(element, load) {
  element.dataset.level = load > 1 ? "over" : load > TIGHT ? "tight" : "";
  element.firstChild.style.width = `${Math.min(100, 100 * load)}%`;
}

// ---- parts of the page -------------------------------------------------------------------------

function showVerdict({ urgency, title, text, findings }) {
  byId("verdict").dataset.urgency = urgency;
  say(byId("title"), title);
  say(byId("text"), text);
  list(byId("findings"), findings, (each) => each.what + each.todo, (item, each) => {
    item.dataset.urgency = each.urgency;
    if (!item.firstChild) item.append(make("strong", each.what), ...worded(each.todo));
  });
}

function showHeadroom(falls) {
  list(byId("falls"), falls, (fall) => fall.rack || "node", (item, fall) => {
    if (!item.firstChild) item.append(make("span"), bar(0));
    const who = fall.rack ? `rack ${fall.rack}` : `${fall.nodes[0]}, the busiest`;
    const after = fall.busiest ? `${fall.busiest} gets ${percent(fall.load)} of what it can do` : "nobody is left";
    const lost = fall.unread ? `; ${plain.format(fall.unread)} partitions cannot be read` : "";
    say(item.firstChild, `Without ${who}: ${after}${lost}`);
    fillBar(item.lastChild, fall.busiest ? fall.load : 1.1);
    if (fall.unread) item.lastChild.dataset.level = "over";
  });
}

function showWork({ history, operations }) {
  const [all, ...kinds] = operations;
  say(byId("per_s"), rate(all.per_s));
  say(byId("latency"), all.per_s ? `99 % within ${time(all.p99_ms)}` : "in the last 10 seconds");
  byId("kinds").hidden = !kinds.length;
  const most = Math.max(1, ...history);
  const points = history.map((count, place) => `${60 - history.length + place},${19 - (18 * count) / most}`);
  byId("history").firstElementChild.setAttribute("d", points.length > 1 ? `M${points.join("L")}` : "");
  list(byId("operations"), kinds, (each) => each.operation, (row, each) => {
    const failed = each.failed_per_s ? rate(each.failed_per_s) : "0";
    cells(row, [each.operation, rate(each.per_s), time(each.p50_ms), time(each.p99_ms), failed]);
  });
}

const COLUMNS = ["", "", "load", "a second", "disk", "memory", "of all keys"];
let chosen = "";

function showNodes(nodes) {
  const troubled = nodes.filter((node) => node.state !== "up");
  const first = [...troubled, ...nodes.filter((node) => node.state === "up")];
  list(byId("nodes"), first, (node) => node.id, (row, node) => {
    if (!row.firstChild) {
      const button = make("button", node.id);
      button.type = "button";
      button.addEventListener("click", () => choose(chosen === node.id ? "" : node.id));
      const head = make("th", button);
      head.scope = "row";
      row.append(head, ...COLUMNS.slice(1).map(() => make("td")));
      COLUMNS.forEach((name, place) => name && (row.children[place].dataset.column = name));
    }
    const tells = node.load !== undefined && node.load !== null;
    const texts = [
      node.state + (node.why ? `: ${node.why}` : ""),
      tells ? percent(node.load) : "–",
      tells ? rate(node.per_s) : "–",
      node.bytes === undefined ? "–" : `${size(node.free_bytes)} free`,
      tells ? size(node.memory_bytes) : "–",
      percent(node.share),
    ];
    texts.forEach((text, place) => say(row.children[place + 1], text));
    row.children[1].dataset.state = node.state;
    row.firstChild.title = `${node.address}, rack ${node.rack || "–"}, version ${node.version ?? "–"}`;
    row.style.setProperty("--node", colour(nodes.indexOf(node)));
  });
}

function showTasks(tasks) {
  const busy = tasks.filter((task) => task.count || task.lines.length);
  const shown = busy.length ? busy : [{ what: "Nothing but clients' work", count: 0, lines: [] }];
  list(byId("under_way"), shown, (task) => task.what, (item, task) => {
    const lines = task.count ? [`${task.what}: ${plain.format(task.count)}`, ...task.lines] : [task.what, ...task.lines];
    while (item.children.length > lines.length) item.lastChild.remove();
    while (item.children.length < lines.length) item.append(make(item.firstChild ? "small" : "div"), "");
    lines.forEach((line, place) => say(item.children[place], line));
  });
}

function showKeys(keys) {
  list(byId("keys"), keys, (each) => JSON.stringify([each.keyspace, each.collection, each.key]), (row, each) => {
    if (!row.firstChild) {
      const place = [each.keyspace === "default" ? "" : each.keyspace, each.collection].filter(Boolean);
      const head = make("th", make("bdi", each.key), ...place.map((name) => make("small", " in ", make("bdi", name))));
      head.scope = "row";
      row.append(head, make("td"), make("td"));
    }
    say(row.children[1], rate(each.per_s));
    say(row.children[2], percent(each.share));
  });
  byId("busiest").hidden = !keys.length;
}

// ---- the ring ----------------------------------------------------------------------------------

let ring = { epoch: -1, rows: [], moving: [], names: [] };

const colour = (place) => COLOURS[place % COLOURS.length];
const point = (radius, turn) =>
  `${(radius * Math.sin(2 * Math.PI * turn)).toFixed(2)},${(-radius * Math.cos(2 * Math.PI * turn)).toFixed(2)}`;

/** A piece of a rim; a whole one is cut short by a hair, or it would be nothing. */
function piece(outer, inner, from, to) {
  const end = Math.min(to, from + 0.9999);
  const isLong = end - from > 0.5 ? 1 : 0;
  const path = document.createElementNS("http://www.w3.org/2000/svg", "path");
  path.setAttribute("d", `M${point(outer, from)}A${outer},${outer} 0 ${isLong} 1 ${point(outer, end)}` +
    `L${point(inner, end)}A${inner},${inner} 0 ${isLong} 0 ${point(inner, from)}Z`);
  return path;
}

function drawRing() {
  const { rows, moving, names } = ring;
  const depth = Math.max(1, ...rows.map((row) => row.length));
  const wide = Math.min(18, 60 / depth);
  const paths = [];
  for (let rim = 0; rim < depth; rim += 1) {
    let begun = 0;
    rows.forEach((row, place) => {
      if (place + 1 < rows.length && rows[place + 1][rim] === row[rim]) return;
      if (row[rim] !== undefined) {
        const path = piece(94 - rim * wide, 95 - (rim + 1) * wide, begun / rows.length, (place + 1) / rows.length);
        path.setAttribute("fill", colour(row[rim]));
        path.dataset.node = names[row[rim]];
        paths.push(path);
      }
      begun = place + 1;
    });
  }
  for (const place of moving) {
    const path = piece(99, 96, place / rows.length, (place + 1) / rows.length);
    path.setAttribute("class", "moving");
    paths.push(path);
  }
  byId("ring").replaceChildren(...paths);
  choose(chosen);
}

function choose(name) {
  chosen = name;
  for (const button of document.querySelectorAll("#nodes button")) {
    button.setAttribute("aria-pressed", String(button.textContent === name));
  }
  for (const path of byId("ring").children) {
    path.classList.toggle("dim", Boolean(name && path.dataset.node && path.dataset.node !== name));
  }
  const moves = ring.moving.length ? " Outside, in black or white: what moves." : "";
  const what = `${plain.format(ring.partitions ?? 0)} partitions clockwise from the top, first owners outermost.${moves}`;
  say(byId("legend"), name ? `What ${name} owns. ${what}` : `${what} Choose a node to see its part.`);
}

// ---- again and again -----------------------------------------------------------------------------

let heardAt = Date.now();
let pages = [];

function show(told) {
  heardAt = Date.now();
  document.title = `${{ none: "✓", soon: "!", now: "✕" }[told.urgency]} ${told.cluster}`;
  say(byId("where"), `${told.cluster}, as ${told.node} sees it`);
  showVerdict(told);
  showHeadroom(told.headroom);
  showWork(told.work);
  showNodes(told.nodes);
  showTasks(told.under_way);
  showKeys(told.keys);
  pages = told.nodes.filter((node) => node.id !== told.node);
  if (told.ring) {
    ring = { ...told.ring, epoch: told.epoch, names: told.nodes.map((node) => node.id) };
    drawRing();
  }
  for (const id of ["headroom", "work", "members", "tasks", "ownership"]) byId(id).hidden = false;
}

function showSilence(why) {
  if (Date.now() - heardAt < SILENT_MS && !why) return;
  document.title = "? kvnode";
  showVerdict({ urgency: "soon", title: why || "This node does not answer", text: "", findings: [] });
  if (pages.length) {
    const links = pages.flatMap((node) => {
      const link = make("a", node.id);
      link.href = `${location.protocol}//${node.page}/`;
      return [" ", link];
    });
    byId("text").replaceChildren("What is below is old. See how the cluster is at", ...links);
  }
}

async function ask() {
  try {
    const answer = await fetch(`cluster.json?epoch=${ring.epoch}`, { signal: AbortSignal.timeout(SILENT_MS), cache: "no-store" });
    if (answer.ok) show(await answer.json());
    else showSilence((await answer.text()).trim());
  } catch {
    showSilence("");
  }
  const ago = Math.round((Date.now() - heardAt) / 1000);
  say(byId("when"), ago > 3 ? `${ago} s old` : "live");
}

async function run() {
  for (;;) {
    if (!document.hidden) await ask();
    await new Promise((go) => setTimeout(go, EVERY_MS));
  }
}

document.addEventListener("visibilitychange", () => document.hidden || ask());
run();
