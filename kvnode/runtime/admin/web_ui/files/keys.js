// The key browser. The URL's fragment is the query for keys.json, so every page can be linked to.
// Keys and values reach the document only as text nodes.

import { leavePlace, restorePlace } from "./place.js";

const LISTS = { keys: "Keys", collections: "Collections", conflicts: "Conflicts" };
const ANSWERS = { record: ["good", "has a record"], hint: ["good", "has a hint"], absent: ["warn", "has no record"] };
const OUTCOMES = { wins: "winner", loses: "sibling", outdated: "too old for votes", equal: "same value", awaits_merge: "awaits merge" };
const NO_VALUE = "–";
const NAME_END_LENGTH = 48;
const SLOW_MS = 2000;
// A node lists its keyspaces at once, and itself ends any other request after 20 s.
const KEYSPACES_TIMEOUT_MS = 5000;
const PAGE_TIMEOUT_MS = 25000;
const main = document.querySelector("main");
const byId = (id) => document.getElementById(id);

let query = {};
let loading = new AbortController();
// Whether the search field has text that was typed and not submitted.
let hasDraft = false;

// ---- Building blocks ----

function filled(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.flat());
  return node;
}

const element = (tag, attributes, ...children) => filled(document.createElement(tag), attributes, children);
const shape = (tag, attributes, ...children) =>
  filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const data = (text) => element("bdi", {}, text);
const note = (text) => element("p", { class: "note" }, text);
const empty = (text) => element("p", { class: "empty" }, text);
const failure = (text) => element("p", { id: "error", role: "alert", "data-tone": "bad" }, text);
const toned = (tone, text) => element("span", { "data-tone": tone }, text);
const count = (number, unit) => `${number.toLocaleString("en")} ${unit}${number === 1 ? "" : "s"}`;
const encoded = (fields) => new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
const address = (fields) => `#${encoded({ keyspace: query.keyspace, ...fields })}`;
const link = (fields, ...children) => element("a", { href: address(fields) }, ...children);
const instant = (ms) => new Date(ms).toJSON()?.replace("T", " ").replace("Z", " UTC") ?? "the far future";

// Spaces at either end of a name would be invisible, so they are shown as escapes.
const spelled = (name) => name.replace(/^ +| +$/g, (spaces) => "\\x20".repeat(spaces.length));

// Drops the middle of a long name, without splitting a character or an escape.
function shortName(name) {
  const units = spelled(name).match(/\\x..|\\\\|./gsu) ?? [];
  const excess = units.length - 2 * NAME_END_LENGTH;
  if (excess > 1) units.splice(NAME_END_LENGTH, excess, "…");
  return data(units.join(""));
}

function duration(ms) {
  const [size, unit] = [[864e5, "day"], [36e5, "hour"], [6e4, "minute"]].find(([each]) => ms >= 2 * each) ?? [1e3, "second"];
  return count(Math.round(ms / size), unit);
}

function button(label, action, isEnabled = true) {
  const node = element("button", { id: `show-${label.toLowerCase()}`, type: "button" }, label);
  node.disabled = !isEnabled;
  node.addEventListener("click", action);
  return node;
}

function card({ id, title, tools = [], width = "" }, ...children) {
  const heading = element("div", { class: "heading" }, element("h2", {}, title), element("div", { class: "tabs" }, tools));
  return element("section", { id, class: `card ${width}` }, heading, ...children);
}

function table(columns, rows, ifEmpty) {
  if (!rows.length) return empty(ifEmpty);
  const row = (tag, cells) => element("tr", {}, cells.map((cell) => element(tag, {}, cell)));
  return element("table", {}, element("thead", {}, row("th", columns)), element("tbody", {}, rows.map((cells) => row("td", cells))));
}

function facts(attributes, terms) {
  const fact = ([term, value]) => element("div", {}, element("dt", {}, term), element("dd", {}, value));
  return element("dl", attributes, Object.entries(terms).map(fact));
}

// A cursor leads only forwards, so "Previous" uses the browser's history.
function pager(cursor) {
  const shown = query;
  if (!cursor && !shown.cursor) return [];
  return [
    button("First", () => go({ ...shown, cursor: "" }), shown.cursor ?? false),
    button("Previous", () => history.back(), history.state?.isNext ?? false),
    button("Next", () => go({ ...shown, cursor }, { isNext: true }), cursor),
  ];
}

// ---- Lists ----

const remark = (text) => element("small", {}, text);
const memberCount = (total, type) => (type === "HyperLogLog" ? "about " : "") + count(total, "member");

// Returns the cells for a key's size, its TTL and the start of its value.
function summaryCells({ type, size, parts, members, expires_ms, ttl_ms, siblings, start, is_cut, error }) {
  const value = [];
  if (siblings > 1) value.push(toned("warn", count(siblings, "sibling")), " ");
  if (error) value.push(toned("bad", error));
  else if (parts) value.push(remark(`large value in ${count(parts, "part")}`));
  else if (start) value.push(element("bdi", { class: "start" }, start + (is_cut ? "…" : "")));
  else value.push(size === 0 ? remark("empty") : NO_VALUE);
  return [
    size !== undefined ? count(size, "byte") : members !== undefined ? memberCount(members, type) : NO_VALUE,
    expires_ms ? element("span", { title: `until ${instant(expires_ms)}` }, duration(ttl_ms)) : expires_ms === 0 ? "no expiry" : NO_VALUE,
    value,
  ];
}

function namesPage({ rows, cursor }) {
  const { view, collection, prefix } = query;
  const target = (key) => (view === "keys" ? { view: "key", collection, key } : { view: "keys", collection: key });
  const title = [...(collection ? ["Entries of ", shortName(collection)] : [LISTS[view]]), ...(prefix ? [" that begin with ", shortName(prefix)] : [])];
  const hasValues = view === "keys";
  const cells = rows.map((row) => [
    link(target(row.key), shortName(row.key)), row.type, ...(hasValues ? summaryCells(row) : []), row.partition, row.replicas.join(", "),
  ]);
  return [card(
    { id: "list", title, tools: pager(cursor) },
    table(["Name", "Type", ...(hasValues ? ["Size", "TTL", "Value"] : []), "Partition", "Replicas"], cells, `No ${query.cursor ? "more " : ""}${view} were found.`),
    note(`${rows.length} on this page, in ${collection ? "key" : "ring"} order.`),
  )];
}

function conflictsPage({ rows, cursor }, node) {
  const cells = rows.map(({ keyspace, key, collection, settled_ms, awaits_merge, rule, losers }) => [
    [
      link({ keyspace, view: "key", collection, key }, shortName(key)),
      ...(collection ? [" in ", shortName(collection)] : []),
      ...(query.view === "open" ? [" in keyspace ", data(keyspace)] : []),
    ],
    settled_ms ? toned("good", `settled ${instant(settled_ms)}`) : toned("warn", awaits_merge ? "open until a client merges it" : "open"),
    losers.length ? losers.map((each) => element("p", {}, data(each))) : NO_VALUE,
    rule || NO_VALUE,
  ]);
  return [card(
    { id: "list", title: query.view === "open" ? `Open conflicts of all keyspaces on ${node}` : `Conflicts on ${node}`, tools: pager(cursor) },
    table(["Key", "State", "Losing values", "Settled by"], cells, `No ${query.cursor ? "more " : ""}conflicts were found.`),
    note([`These are the conflicts of the keys that ${node} replicates. `, element("code", {}, "kvnode conflicts"), " lists those of all nodes."]),
  )];
}

// ---- Values ----

function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const line = [...bytes.subarray(at, at + 16)];
    const digits = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = line.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${digits.padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}

// Indents the original tokens, because parsing and printing would round large numbers.
function indentedJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, 32))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    switch (token) {
      case "{": case "[": depth += 1; return token + newline();
      case "}": case "]": depth -= 1; return newline() + token;
      case ",": return token + newline();
      case ":": return ": ";
      default: return token.trim();
    }
  });
}

function valueCard({ size, text, hex }) {
  const bytes = Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  const isCut = bytes.length < size;
  const decoded = new TextDecoder().decode(bytes, { stream: isCut });
  const isBinary = /[\0-\x08\ufffd]/.test(decoded);
  const formats = { Text: text, JSON: isCut || isBinary ? null : indentedJson(decoded), Hex: hexDump(bytes) };
  const output = element("pre", { tabindex: 0 });
  const tools = Object.keys(formats).map((name) => button(name, () => choose(name), formats[name] !== null));
  function choose(name) {
    output.textContent = formats[name];
    output.dataset.format = name;
    for (const each of tools) each.setAttribute("aria-pressed", each.textContent === name);
  }
  choose(isBinary ? "Hex" : /^[[{]/.test(formats.JSON ?? "") ? "JSON" : "Text");
  const cut = isCut ? note(`Only the first ${count(bytes.length, "byte")} are shown.`) : [];
  return card({ id: "content", title: "Value", tools, width: "wide" }, output, cut);
}

function contentCard({ value, members, error }) {
  if (value) return valueCard(value);
  const frame = { id: "content", title: "Value", width: "wide" };
  if (!members) return card(frame, error ? failure(error) : empty("This key has no value."));
  const ifEmpty = members.columns.length ? "No members were found." : "A HyperLogLog counts its members, but does not store them.";
  const rows = members.rows.map((row) => row.map(data));
  return card({ ...frame, title: "Members", tools: pager(members.cursor) }, table(members.columns, rows, ifEmpty));
}

// ---- One key ----

function summaryCard({ type, value, members, expires_ms, ttl_ms, is_collection }) {
  const { keyspace, collection, key } = query;
  const terms = { Type: type };
  if (value) terms.Size = count(value.size, "byte") + (value.parts ? ` in ${count(value.parts, "part")}` : "");
  if (members) terms.Size = memberCount(members.total, type);
  if (type !== "absent") terms.TTL = expires_ms ? [duration(ttl_ms), element("small", {}, ` until ${instant(expires_ms)}`)] : "no expiry";
  terms.Keyspace = link({}, keyspace);
  if (collection) terms.Collection = link({ collection }, shortName(collection));
  if (is_collection) terms["Collection of the same name"] = link({ collection: key }, shortName(key));
  return element("section", { class: "card" }, element("h1", {}, data(spelled(key))), facts({ id: "facts" }, terms));
}

function ringCard({ token, partition, partitions, replicas }) {
  const share = parseInt(token, 16) / 2 ** 64;
  const picture = shape(
    "svg", { viewBox: "-50 -50 100 100", "aria-hidden": true },
    shape("circle", { r: 41 }),
    shape("circle", { r: 7, cy: -41, transform: `rotate(${360 * share})` }),
    shape("text", { y: -26 }, "0"),
    shape("text", { y: 4 }, `at ${(100 * share).toFixed(1)}%`),
  );
  const terms = { Token: data(token), Partition: `${partition} of ${partitions}`, Replicas: replicas.join(", ") };
  return card({ id: "position", title: "Place on the ring", width: "narrow" }, element("div", { id: "place" }, picture, facts({}, terms)));
}

function explanationCards({ versions, replicas, rule }) {
  // A stale replica can hold a version that has been replaced, and so is not among `versions`.
  const dots = [...new Set([...versions.map((each) => each.dot), ...replicas.flatMap((each) => each.versions)])];
  const winner = versions.find((each) => each.won)?.dot;
  const badge = (dot) => element("span", { class: dot === winner ? "version won" : "version", title: dot }, `v${dots.indexOf(dot) + 1}`);
  const versionRows = versions.map(({ dot, outcome, value, written_ms }) => [
    [badge(dot), versions.length > 1 ? OUTCOMES[outcome] : "current"],
    data(value),
    replicas.filter((each) => each.vote === dot).map((each) => each.node).join(", ") || NO_VALUE,
    instant(written_ms),
  ]);
  const replacedRows = dots.slice(versions.length).map((dot) => [[badge(dot), "replaced"], NO_VALUE, NO_VALUE, NO_VALUE]);
  const replicaRows = replicas.map((each) => [
    each.node,
    toned(...(ANSWERS[each.answer] ?? ["bad", each.answer])),
    each.versions.length ? each.versions.map(badge) : NO_VALUE,
    each.vote ? badge(each.vote) : NO_VALUE,
    each.answer in ANSWERS ? `${(each.latency_us / 1e3).toFixed(1)} ms` : NO_VALUE,
    [each.is_fallback && "fallback", each.is_unproven && "unproven", each.is_repaired && "repaired by this read"].filter(Boolean).join(", ") || NO_VALUE,
  ]);
  return [
    card(
      { id: "versions", title: "Versions" },
      element("p", { id: "rule" }, "Decision: ", element("strong", {}, rule)),
      versions.length ? table(["Version", "Value", "Votes", "Written"], [...versionRows, ...replacedRows]) : [],
    ),
    card(
      { id: "replicas", title: "Replicas" },
      table(["Node", "Response", "Holds", "Voted for", "Latency", "Notes"], replicaRows, "No replica was asked."),
      note("A replica votes for a version by accepting it from the write's coordinator, not by repair."),
    ),
  ];
}

const keyPage = (key) => [summaryCard(key), contentCard(key), ringCard(key.ring), ...explanationCards(key)];

// ---- Navigation ----

async function request(fields, signal, timeoutMs = PAGE_TIMEOUT_MS) {
  // A relative URL would inherit a password from the page's URL, which fetch refuses.
  const target = new URL(`keys.json?${encoded(fields)}`, location.origin + location.pathname);
  let response, text;
  try {
    response = await fetch(target, { signal: AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]) });
    text = await response.text();
  } catch {
    throw new Error("This node is not responding.");
  }
  if (response.headers.get("Content-Type") !== "application/json") throw new Error(text);
  const body = JSON.parse(text);
  if (!response.ok) throw new Error(body.error);
  return body;
}

// Leaves the children alone if they would not change, which keeps their focus, and an open menu.
function update(parent, children) {
  const fresh = filled(parent.cloneNode(), {}, children);
  if (fresh.isEqualNode(parent)) return;
  const focused = [...parent.children].indexOf(document.activeElement);
  parent.replaceChildren(...fresh.childNodes);
  parent.children[focused]?.focus({ preventScroll: true });
}

function renderSearch({ node, user, keyspaces }, prefixes) {
  byId("source").textContent = `Read-only · served by ${node}${user && ` to ${user}`}`;
  update(byId("keyspace"), keyspaces.map(({ name }) => new Option(name, name)));
  byId("keyspace").value = query.keyspace;
  if (!hasDraft) byId("prefix").value = query.key ?? query.prefix ?? "";
  const current = query.collection ? "collections" : ({ key: "keys", open: "conflicts" }[query.view] ?? query.view);
  const views = Object.keys(LISTS).filter((view) => view !== "conflicts" || !prefixes[0]);
  update(byId("views"), views.map((view) => element("a", { href: address({ view }), "aria-current": view === current }, LISTS[view])));
  const permitted = prefixes.map((prefix) => link({ view: current, prefix }, shortName(prefix)));
  update(byId("rights"), prefixes[0] ? ["You may read the names that begin with", ...permitted] : []);
  byId("search").hidden = false;
}

async function load(signal) {
  query = { view: "keys", ...Object.fromEntries(new URLSearchParams(location.hash.slice(1))) };
  const site = await request({}, signal, KEYSPACES_TIMEOUT_MS);
  if (!site.keyspaces.length) throw new Error(`${site.user} may not read any keyspace.`);
  const named = (name) => site.keyspaces.find((each) => each.name === name);
  query.keyspace ??= (named("default") ?? site.keyspaces[0]).name;
  const prefixes = named(query.keyspace)?.prefixes ?? [];
  if (!query.collection) query.prefix ??= prefixes[0];
  renderSearch(site, prefixes);
  let page = await request(query, signal);
  if (page.is_collection && page.type === "absent" && !page.versions.length) {
    history.replaceState(null, "", address({ collection: query.key }));
    return load(signal);
  }
  if (query.view === "key") return keyPage(page);
  while (page.cursor && !page.rows.length) page = await request({ ...query, cursor: page.cursor }, signal);
  return ["conflicts", "open"].includes(query.view) ? conflictsPage(page, site.node) : namesPage(page);
}

async function render() {
  loading.abort();
  loading = new AbortController();
  const { signal } = loading;
  leavePlace();
  main.setAttribute("aria-busy", true);
  const slow = setTimeout(() => (byId("waiting").textContent = "Waiting for the node…"), SLOW_MS);
  const cards = await load(signal).catch((error) => [
    card({ id: "failed", title: "This page cannot be shown", tools: [button("Retry", render)] }, failure(error.message)),
  ]);
  clearTimeout(slow);
  if (signal.aborted) return;
  byId("waiting").textContent = "";
  const focused = document.activeElement?.id;
  main.replaceChildren(...cards);
  main.setAttribute("aria-busy", false);
  if (focused) byId(focused)?.focus({ preventScroll: true });
  // An error leaves the saved place for Retry.
  if (byId("failed")) scrollTo(0, 0);
  else restorePlace();
}

function go(fields, state = null) {
  history.pushState(state, "", address(fields));
  render();
}

byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  hasDraft = false;
  go({ view: query.view === "collections" ? query.view : "keys", collection: query.collection, prefix: byId("prefix").value });
});
byId("open").addEventListener("click", () => {
  const key = byId("prefix").value;
  hasDraft = false;
  if (key) go({ view: "key", collection: query.collection, key });
  else byId("prefix").focus();
});
byId("prefix").addEventListener("input", () => (hasDraft = true));
byId("keyspace").addEventListener("change", ({ target }) => go({ keyspace: target.value, view: query.view in LISTS ? query.view : "keys" }));
addEventListener("popstate", render);
render();
