// Shows the messages of console.py. Text from nodes is not trusted: write it only with textContent.

const HISTORY_SECONDS = 300;
const SILENCE_MS = 900;
const RECONNECT_MS = 1000;
const INDEXES = ["compacted_index", "applied", "committed", "last_index"];
const TIMES = ["disk_seconds", "loop_seconds", "round_trip_seconds"];
// An insecure cluster has no entry here, because it is shown as a warning.
const SECURITY = {
  loopback: "No secret. Only programs on the same machine can connect.",
  signed: "Signed with a secret. Encrypted only if the program uses HTTPS.",
  secret: "Encrypted, with a secret.",
  tls: "Encrypted, with certificates.",
};
const SYMBOLS = { healthy: "✓", starting: "…", warning: "!", problem: "!", partial: "?", offline: "?", stopped: "‖" };

const $ = (id) => document.getElementById(id);
const copyOf = (id) => $(id).content.firstElementChild.cloneNode(true);
const machine = (member) => member.name || member.address;
const counted = (count, noun) => `${count} ${noun}${count > 1 ? "s" : ""}`;
const [whole, tenths] = [0, 1].map((digits) => new Intl.NumberFormat("en", { maximumFractionDigits: digits }));
const number = (value) => (Number.isFinite(value) ? (value < 100 ? tenths : whole).format(value) : "–");

let points = [];
let previous = null;
let clockOffset = Infinity; // the browser's time minus the server's, in seconds
let last = null; // the last message of the server
let isConnected = false;
let stopped = false;
let silence;

function duration(seconds) {
  if (seconds === null) return "–";
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([s]) => seconds >= 2 * s) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit}`;
}

function shortTime(seconds) {
  if (seconds === null) return "–";
  return seconds < 1 ? `${(seconds < 0.01 ? tenths : whole).format(1000 * seconds)} ms` : `${number(seconds)} s`;
}

function bytes(size) {
  if (size === null) return "–";
  const power = Math.min(Math.floor(Math.log2(size || 1) / 10), 4);
  return `${number(size / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function clock(time) {
  const date = new Date((time + clockOffset) * 1000);
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
}

// Unchanged text is not replaced, so that a selection and a screen reader keep their position.
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Messages have commands and names in backticks. These parts become `code` elements.
function setMessage(element, text) {
  if (element.dataset.source === text) return;
  element.dataset.source = text;
  element.replaceChildren(...text.split(/`([^`]+)`/).map((part, i) => {
    const node = document.createElement(i % 2 ? "code" : "span");
    node.textContent = part;
    return node;
  }));
}

function fill(element, values) {
  for (const field of element.querySelectorAll("[data-text]")) setText(field, values[field.dataset.text] ?? "");
  for (const field of element.querySelectorAll("[data-message]")) setMessage(field, values[field.dataset.message] ?? "");
}

function showList(id, items) {
  const list = $(id);
  while (list.children.length > items.length) list.lastChild.remove();
  return items.map((item, i) => {
    const row = list.children[i] ?? list.appendChild(copyOf(`${id}-item`));
    row.dataset.kind = item.kind;
    fill(row, item);
    return row;
  });
}

function showSummary([state, headline, detail = ""]) {
  document.body.dataset.state = state;
  setText(document.querySelector("title"), `${headline} · raftify`);
  setText($("symbol"), SYMBOLS[state]);
  setText($("headline"), headline);
  setText($("detail"), detail);
}

// Returns the state, the headline and the detail of a status.
function summaryOf({ healthy, has_leader, leader_id, members, problems, joins }) {
  if (healthy) {
    const leader = machine(members.find((member) => member.node_id === leader_id));
    const detail = `${leader} (node ${leader_id}) is the leader, and all ${joins.length ? "voters" : "members"} have caught up.`;
    return problems.length ? ["warning", `Healthy, with ${counted(problems.length, "warning")}`, detail] : ["healthy", "Healthy", detail];
  }
  if (problems[0].kind === "starting") return ["starting", "Starting"];
  if (members.every(({ error }) => error !== null)) return ["problem", "No member answers"];
  if (problems.some(({ kind, name }) => kind === "no leader" && name === "majority")) return ["problem", "No majority"];
  if (!has_leader) return ["problem", has_leader === null ? "No leader in reach" : "No leader"];
  // A member that only this server cannot reach is no problem of the cluster.
  const count = problems.filter(({ kind, is_warning }) => !is_warning && kind !== "unreachable").length;
  if (count) return ["problem", counted(count, "problem")];
  return ["partial", "The cluster works", "The server of this page does not reach all members."];
}

function showProblems({ status, time, time_labels }, isLive) {
  const rows = showList("problems", status.problems.map(({ kind, text, seconds, is_warning }, i) => ({
    kind,
    text,
    level: kind === "starting" ? "Note" : is_warning ? "Warning" : "Problem",
    since: seconds === null ? "" : `${time_labels[i]} ${clock(time - seconds)}${isLive ? `, ${duration(seconds)} ago` : ""}`,
  })));
  rows.forEach((row, i) => row.classList.toggle("warning", status.problems[i].is_warning));
}

function showLines(lines) {
  showList("lines", lines.map(({ label, text }) => ({
    kind: label,
    text: `${label[0].toUpperCase()}${label.slice(1)}: ${text}`,
  })));
}

function showMembers({ members, problems }) {
  // The bars omit most of the compacted entries. Otherwise a long history would hide the log.
  const known = members.filter((member) => member.error === null);
  const end = Math.max(1, ...known.map((member) => member.last_index));
  const compacted = Math.min(end, ...known.map((member) => member.compacted_index));
  const start = Math.max(0, compacted - Math.ceil((end - compacted + 1) / 4));
  setText($("scale"), known.length ? `The bars show the log from index ${number(start)} to ${number(end)}` : "");
  const rows = showList("members", members.map((member) => ({
    ...member,
    ...Object.fromEntries([...INDEXES, "lag", "term"].map((key) => [key, number(member[key])])),
    kind: member.error === null ? member.role : "no answer",
    title: machine(member),
    address: `node ${member.node_id}${machine(member) === member.address ? "" : ` · ${member.address}`}`,
    ...Object.fromEntries(TIMES.map((key) => [key, shortTime(member[key])])),
    release: member.machine_version
      ? `release ${[member.machine_version, member.entry_classes_hash].filter(Boolean).join("/")}`
      : "",
    data: bytes(member.data_bytes),
    snapshot: duration(member.snapshot_age_seconds),
  })));
  rows.forEach((row, i) => {
    for (const time of row.querySelectorAll("[data-cause]")) {
      time.classList.toggle("slow", problems.some(({ kind, node_id }) => kind === time.dataset.cause && node_id === members[i].node_id));
    }
    let from = start;
    for (const part of row.querySelectorAll(".bar i")) {
      const to = Math.max(from, members[i][part.className]);
      part.style.width = `${(100 * (to - from)) / (end - start)}%`;
      from = to;
    }
  });
}

// Adds a point to the plots each second, from the difference between two samples. A new term
// causes a gap, because the counters of different leaders cannot be compared.
function addSample(sample, time) {
  if (sample && sample.term === previous?.term) {
    const seconds = sample.time - previous.time;
    if (seconds < 0.9) return;
    let [count, sum] = [0, 0];
    for (const [id, now] of Object.entries(sample.writes)) {
      const before = previous.writes[id];
      // The counters of a restarted member begin again.
      if (now.count > before?.count && now.sum >= before.sum) [count, sum] = [count + now.count - before.count, sum + now.sum - before.sum];
    }
    points.push({
      time,
      throughput: Math.max(sample.committed - previous.committed, 0) / seconds,
      latency: count > 0 ? (1000 * sum) / count : undefined,
    });
  } else if (previous) {
    points.push({ time });
  }
  previous = sample;
  points = points.filter((point) => point.time > time - HISTORY_SECONDS);
}

function showPlot(id, time, isLive) {
  const plot = $(id).querySelector(".plot") ?? $(id).appendChild(copyOf("plot"));
  const span = Math.max(30, time - (points[0]?.time ?? time));
  const highest = Math.max(0, ...points.map((point) => point[id] ?? 0));
  const power = 10 ** Math.floor(Math.log10(Math.max(highest, 1)));
  const top = power * [1, 2, 4, 6, 8, 10].find((step) => step * power >= highest);
  const runs = [[]];
  for (const point of points) {
    if (point[id] === undefined) runs.push([]);
    else runs.at(-1).push([100 - (100 * (time - point.time)) / span, 100 - (100 * point[id]) / top]);
  }
  const path = (end) => runs.filter((run) => run.length).map((run) => `M${run.join("L")}${end(run)}`).join("");
  plot.querySelector(".line").setAttribute("d", path(() => "h0"));
  plot.querySelector(".area").setAttribute("d", path((run) => `V100H${run[0][0]}Z`));
  plot.ariaLabel = `Plot of the last ${duration(span)}. The highest value is ${number(highest)}.`;
  const [start, end] = isLive ? [`${duration(span)} ago`, "now"] : [clock(time - span), clock(time)];
  fill(plot, { top: number(top), middle: number(top / 2), start, end });
  setText($(id).querySelector("strong"), number(points.at(-1)?.[id]));
}

function showMessage(message, isLive) {
  const { time, status, lines, events } = message;
  setText($("cluster"), status.cluster_id && `cluster ${status.cluster_id}`);
  showProblems(message, isLive);
  setText($("security"), SECURITY[status.security] ?? "");
  $("security").hidden = !SECURITY[status.security];
  showLines(lines);
  showMembers(status);
  showList("events", events.map(([at, kind, text]) => ({ kind, text, time: clock(at) })).reverse());
  showPlot("throughput", time, isLive);
  showPlot("latency", time, isLive);
}

// Shows the last message. If it is old, the page keeps its problems and names its time.
function show() {
  const isLive = isConnected && !stopped;
  if (last) showMessage(last, isLive);
  if (isLive) {
    showSummary(summaryOf(last.status));
    return;
  }
  const age = last
    ? `The values below are from ${clock(last.time)}. The status at that time: ${summaryOf(last.status)[1]}.`
    : "No values have arrived.";
  if (stopped) showSummary(["stopped", "Updates stopped", age]);
  else showSummary(["offline", "No connection", `The server of this page, ${location.host}, does not answer. ${age}`]);
}

function onSilence() {
  isConnected = false;
  if (!stopped) show();
}

function onMessage({ data }) {
  last = JSON.parse(data);
  isConnected = true;
  clearTimeout(silence);
  silence = setTimeout(onSilence, SILENCE_MS);
  const offset = Date.now() / 1000 - last.time;
  if (Math.abs(offset - clockOffset) > 2) clockOffset = offset;
  addSample(last.sample, last.time);
  if (!stopped) show();
}

function connect() {
  const socket = new WebSocket(new URL("live", location.href).href.replace(/^http/, "ws"));
  // The plots begin again with the first message, because this server can have another clock.
  socket.addEventListener("message", () => ([points, previous] = [[], null]), { once: true });
  socket.addEventListener("message", onMessage);
  socket.onclose = () => {
    onSilence();
    setTimeout(connect, RECONNECT_MS);
  };
}

$("stop").onclick = () => {
  stopped = !stopped;
  setText($("stop"), stopped ? "Resume updates" : "Stop updates");
  show();
};
$("theme").onclick = () => {
  const { style } = document.documentElement;
  const opposite = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  style.colorScheme = style.colorScheme ? "" : opposite;
};
connect();
