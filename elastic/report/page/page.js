// Renders the data of src/view. Data only ever becomes text nodes, never markup.
"use strict";

const POLL_MS = 2000;
const TIMEOUT_MS = 60000;
const PAGE_ROWS = 100;
// Kinds of wall time, in the order in which they follow a failure.
const KINDS = {
  productive: "#2f9e77", startup: "#9aa4b5", detect: "#d9485f", agree: "#f08c3a",
  wait_for_nodes: "#a9805b", abort: "#e6bb3c", rebuild: "#4aa8d8", restore: "#5566d6",
  redo: "#a85cc9", checkpoint_stall: "#e58bb8", stopped: "#5d6675",
};
const STATES = { training: "#2f9e77", standby: "#e6bb3c", absent: "#8884" };
const MARKS = {
  failure: "#d9485f", preempted: "#e6bb3c", stopped: "#5566d6", resize: "#9aa4b5",
  checkpoint: "#a85cc9", validation: "#f08c3a",
};

const $ = (id) => document.getElementById(id);
let data = JSON.parse($("data").textContent);
let nodes = [];
// The range that is zoomed to on each x axis.
const zoom = { time: null, step: null };
const rowLimits = new Map();

function element(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

const seconds = (timestamp) => (timestamp - data.start) / 1e6;
const count = new Intl.NumberFormat("en").format;
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
const digits = (value) => Number(value.toPrecision(4));
const scientific = (value) => (value ? digits(value).toExponential() : "0");
const percent = (share) => `${(100 * (share || 0)).toFixed(1)}%`;
const label = (kind) => kind.replaceAll("_", " ");
const status = (text, good) => element("span", { className: good ? "good" : "bad" }, text);
const key = (text, color) =>
  element("span", { className: "key" }, element("i", { style: `background:${color}` }), text);
const keys = (colors) => Object.entries(colors).map(([name, color]) => key(name, color));
const spent = (kinds) => Object.keys(KINDS).filter((kind) => kinds[kind]);
// Nodes come and go between steps, so their chart is always by time.
const axisOf = (id) => (id === "timeline" ? "time" : $("axis").value);
const shownSeries = () => ($("axis").value === "step" && data.series_by_step) || data.series;

function duration(micros) {
  if (micros < 60e6) {
    const [size, unit] = micros < 1e6 ? [1e3, "ms"] : [1e6, "s"];
    return `${Number((micros / size).toPrecision(3))} ${unit}`;
  }
  // The two largest units, as on the console.
  const units = [[86400e6, "d"], [3600e6, "h"], [60e6, "m"], [1e6, "s"]];
  const first = units.findIndex(([size]) => micros >= size);
  const [[size, unit], [partSize, partUnit]] = units.slice(first);
  const part = String(Math.floor((micros % size) / partSize)).padStart(2, "0");
  return `${Math.floor(micros / size)}${unit}${part}${partUnit}`;
}

/** Seconds since the start, as [Nd ][h:]mm:ss[.f]. */
function clock(time, fraction = false) {
  const text = new Date(Math.round(Math.max(time, 0) * 1e3)).toISOString();
  const days = time >= 86400 ? `${Math.floor(time / 86400)}d ` : "";
  return days + text.slice(time >= 3600 ? 11 : 14, fraction ? 21 : 19);
}

const moment = (timestamp) =>
  element("span", { title: new Date(timestamp / 1e3).toLocaleString() }, clock(seconds(timestamp), true));

function bar(kinds, total) {
  const part = (kind) => element("i", { style: `width:${(100 * kinds[kind]) / total}%;background:${KINDS[kind]}` });
  return element("div", { className: "bar" }, ...spent(kinds).map(part));
}

function table(id, head, items, cells) {
  if (!items.length) return $(id).replaceChildren(element("p", { className: "none" }, "None"));
  const limit = rowLimits.get(id) ?? PAGE_ROWS;
  const row = (tag, values) => element("tr", {}, ...values.map((value) => element(tag, {}, value ?? "")));
  const rows = items.slice(0, limit).map((item) => row("td", cells(item)));
  const onclick = () => {
    rowLimits.set(id, 4 * limit);
    render();
  };
  const more = items.length > limit ? element("button", { onclick }, `Show more of ${count(items.length)}`) : "";
  $(id).replaceChildren(element("table", {}, row("th", head), ...rows), more);
}

/** Fills a range of a plot's x axis, at least one pixel wide. `top` and `height` are shares. */
function band(plot, from, to, color, top = 0, height = 1) {
  const { min, max } = plot.scales.x;
  if (to < min || from > max) return;
  const left = plot.valToPos(Math.max(from, min), "x", true);
  const right = plot.valToPos(Math.min(to, max), "x", true);
  plot.ctx.fillStyle = color;
  plot.ctx.fillRect(left, plot.bbox.top + top * plot.bbox.height,
    Math.max(right - left, devicePixelRatio), Math.max(height * plot.bbox.height, 1));
}

/** Where an incident lies on an x axis: its pause, or the steps that it rolled back. */
const extent = ({ start, end, step, steps_redone }, axis) =>
  axis === "step" ? [step - steps_redone, step] : [seconds(start), seconds(end)];

/** Its key in MARKS. A job's record has the causes only as text. */
function kindOf({ failure, causes }) {
  if (failure) return "failure";
  if (/ (was|were) preempted/.test(causes)) return "preempted";
  return /a stop was requested|after a stop/.test(causes) ? "stopped" : "resize";
}

function drawMarks(plot) {
  const axis = $("axis").value;
  for (const incident of data.incidents) {
    const [start, end] = extent(incident, axis);
    const color = MARKS[kindOf(incident)];
    if (zoom[axis] || data.incidents.length <= PAGE_ROWS) band(plot, start, end, `${color}38`);
    band(plot, start, end, color, 0, 0.04);
  }
  for (const { at, step } of data.checkpoints) {
    const x = axis === "step" ? step : seconds(at);
    band(plot, x, x, MARKS.checkpoint, 0.93, 0.07);
  }
}

function drawNodes(plot) {
  const height = (nodes.length > 100 ? 1 : 0.8) / nodes.length;
  // State by state, so that a short absence shows when many nodes share a row of pixels.
  for (const [state, color] of Object.entries(STATES)) {
    nodes.forEach(([, changes], row) => changes.forEach(([from, entered, cause], index) => {
      if (entered !== state) return;
      const top = (row + 0.1) / nodes.length;
      band(plot, seconds(from), seconds(changes[index + 1]?.[0] ?? data.end), color, top, height);
      if (cause && state === "absent") band(plot, seconds(from), seconds(from), MARKS.failure, top, height);
    }));
  }
  for (const { start, end } of data.incidents) {
    const pixels = plot.valToPos(seconds(end), "x") - plot.valToPos(seconds(start), "x");
    if (pixels >= 1) band(plot, seconds(start), seconds(end), "#fff8");
  }
}

function describeCursor(plot, id) {
  const { left, top } = plot.cursor;
  const time = plot.posToVal(left, "x");
  const incident = data.incidents.find((incident) => {
    const [start, end] = extent(incident, axisOf(id)).map((x) => plot.valToPos(x, "x"));
    return start - 3 <= left && left <= end + 3;
  });
  const node = id === "timeline" && nodes[Math.floor(plot.posToVal(top, "y"))];
  const change = node && node[1].findLast(([from]) => seconds(from) <= time);
  const lines = [change && `${node[0]}: ${change[1]}`, change && change[2], ...(incident?.causes ?? [])];
  plot.over.title = lines.filter(Boolean).join("\n");
}

function setZoom(id, range) {
  zoom[axisOf(id)] = range;
  renderCharts();
}

/** By step, it includes the steps that were rolled back and are not yet redone. */
const fullRange = (axis) => [0, Math.max(1, ...(axis === "step" ? data.series.step : [seconds(data.end)]))];

function chart(id, series, y, yAxis, draw) {
  const axis = { stroke: "#7d8696", grid: { stroke: "#8882", width: 1 }, ticks: { show: false } };
  const byStep = () => axisOf(id) === "step";
  const stepIncrs = [...Array(16).keys()].flatMap((power) => [1, 2, 5].map((digit) => digit * 10 ** power));
  const timeIncrs = [0.1, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200,
    ...[1, 2, 7, 30, 365].map((days) => days * 86400)];
  const select = (plot) => {
    const { left, width } = plot.select;
    plot.setSelect({ width: 0, height: 0 }, false);
    if (width > 2) setZoom(id, [left, left + width].map((x) => plot.posToVal(x, "x")));
  };
  // uPlot caches the context's styles.
  const drawClear = (plot) => {
    plot.ctx.save();
    draw(plot);
    plot.ctx.restore();
  };
  const plot = new uPlot({
    width: $(id).clientWidth,
    height: 150,
    padding: [6, 32, 0, 0],
    legend: { show: id !== "timeline" },
    cursor: { y: false, drag: { setScale: false } },
    scales: { x: { time: false, range: () => zoom[axisOf(id)] ?? fullRange(axisOf(id)) }, y },
    axes: [
      {
        ...axis, size: 24, space: 100,
        incrs: () => (byStep() ? stepIncrs : timeIncrs),
        values: (_, ticks) => ticks.map((x) => (byStep() ? count(x) : clock(x, ticks[1] - ticks[0] < 1))),
      },
      { ...axis, size: 76, ...yAxis },
    ],
    series: [
      { label: "step", value: (_plot, _time, _series, index) => shownSeries().step[index] ?? "" },
      ...series.map((line) => ({ width: 1.5, ...line })),
    ],
    hooks: { drawClear: [drawClear], setSelect: [select], setCursor: [(plot) => describeCursor(plot, id)] },
  }, [[], ...series.map(() => [])], $(id));
  plot.over.addEventListener("dblclick", () => setZoom(id, null));
  return plot;
}

function lossChart() {
  // uPlot's own range and ticks are powers of ten, between which a whole run may lie.
  const range = (_plot, min, max) => (min > 0 ? [min / 1.05, max * 1.05] : [1, 10]);
  const splits = (_plot, _axis, min, max) =>
    [0.05, 0.275, 0.5, 0.725, 0.95].map((share) => min * (max / min) ** share)
      .map((tick) => Number(tick.toPrecision(max > 2 * min ? 2 : 3)));
  const values = (_, ticks) => ticks.map((tick) => (tick < 1e-3 ? scientific(tick) : compact(tick)));
  const log = $("scale").value === "log";
  return chart("loss", [
    { label: "max", stroke: "#3572d855" }, { label: "loss", stroke: "#3572d8" },
    { label: "validation", stroke: MARKS.validation, spanGaps: true, points: { show: true } },
  ], log ? { distr: 3, range } : {}, log ? { splits, values, filter: (_, ticks) => ticks } : {}, drawMarks);
}

const fromZero = { range: (_plot, _min, max) => [0, 1.15 * max || 1] };
// A rate holds for the time before its point.
const stepped = uPlot.paths.stepped({ align: -1 });
const charts = {
  loss: lossChart(),
  learning_rate: chart("learning_rate",
    [{ label: "learning rate", stroke: "#a9805b", value: (_, rate) => (rate == null ? "" : scientific(rate)) }],
    fromZero, { space: 16, values: (_, ticks) => ticks.map(scientific) }, drawMarks),
  grad_norm: chart("grad_norm",
    [{ label: "gradient norm", stroke: "#4aa8d8", value: (_, norm) => (norm == null ? "" : digits(norm)) }],
    fromZero, { space: 24, values: (_, ticks) => ticks.map(compact) }, drawMarks),
  throughput: chart("throughput", [{ label: "tokens/s", stroke: "#2f9e77", fill: "#2f9e7718", paths: stepped }],
    fromZero, { space: 24, values: (_, ticks) => ticks.map((tick) => `${compact(tick)} tok/s`) }, drawMarks),
  timeline: chart("timeline", [{}], { dir: -1, range: () => [0, nodes.length || 1] }, {
    grid: { show: false },
    splits: () => nodes.map((_, row) => row + 0.5).filter((_, row) => row % Math.ceil(nodes.length / 24) === 0),
    values: (_, rows) => rows.map((row) => nodes[Math.floor(row)][0].replace(/^.{2,}(.{8})$/, "…$1")),
  }, drawNodes),
};

function renderCharts() {
  const order = new Intl.Collator("en", { numeric: true }).compare;
  nodes = Object.entries(data.nodes.changes)
    .filter(([name]) => name.includes($("filter").value))
    .sort(([a], [b]) => order(a, b));
  const series = shownSeries();
  const byStep = $("axis").value === "step";
  const x = byStep ? series.step : series.time.map(seconds);
  const onScale = (losses) => ($("scale").value === "log" ? losses.map((loss) => (loss > 0 ? loss : null)) : losses);
  const update = (id, height, columns) => {
    charts[id].setSize({ width: $(id).clientWidth, height });
    charts[id].setData(columns);
  };
  update("loss", 180, [x, ...[series.max_loss, series.loss, series.validation_loss].map(onScale)]);
  for (const id of ["learning_rate", "grad_norm"]) {
    $(id).parentNode.hidden = !series[id].length;
    if (series[id].length) update(id, 110, [x, series[id]]);
  }
  update("throughput", 130, [x, series.tokens_per_s]);
  update("timeline", 32 + 18 * Math.min(nodes.length, 24), [[0, seconds(data.end)], [null, null]]);
  const averaged = series.steps_per_point > 1 ? ` A point is ${count(series.steps_per_point)} steps.` : "";
  $("chart-key").replaceChildren(...keys(MARKS), `Drag to zoom, double-click to reset.${averaged}`);
  $("node-key").replaceChildren(...keys(STATES), `${count(nodes.length)} shown${byStep ? ", by time" : ""}`);
}

function renderHeader() {
  const { about, chaos } = data;
  const described = !["", "default job", undefined].includes(about?.description);
  const name = described ? about.description : [data.folder, about?.model.trim()].filter(Boolean).join(" · ");
  $("title").textContent = document.title = name || "elastic job";
  const date = (timestamp) => new Date(timestamp / 1e3).toLocaleString();
  const logged = data.start && `logged from ${date(data.start)} to ${date(data.end)}`;
  $("subtitle").textContent = [described && about.model, logged].filter(Boolean).join(" · ");
  const silence = (data.silent_since && `No sign of life since ${date(data.silent_since)}.`) ||
    (data.silent_for && `No sign of life for at least ${duration(data.silent_for)}.`);
  $("error").textContent = data.error ?? silence ?? data.storage ?? "";
  const { weights_sha256, weights_checksum } = data.digests ?? {};
  const digest = weights_sha256 ? `weights sha256 ${weights_sha256}` : weights_checksum && `weights checksum ${weights_checksum}`;
  $("doing").textContent = data.doing ?? digest ?? (data.error || silence ? "" : data.reason ?? "");
  $("revisions").replaceChildren(...(data.revisions ?? []).map((text) => element("p", {}, text)));
  const figures = {
    "Verdict": chaos && status(chaos.verdict, chaos.verdict === "pass"),
    "State": silence && status("dead or unreachable", false),
    "Last logged state": !silence && label(data.condition ?? data.state).replace("running", "training"),
    "Step": count(data.step) + (about ? ` / ${count(about.total_steps)}` : ""),
    "Loss": data.loss?.toFixed(4),
    "Validation loss": data.validation_loss?.toFixed(4),
    "Time left": data.time_left && duration(data.time_left),
    "Goodput (node time)": chaos && percent(chaos.goodput),
    "Goodput (wall time)": percent(data.accounting.productive / data.wall_time),
    "Incidents": count(data.incident_count),
    "Wall time": duration(data.wall_time),
    "Node hours": data.node_hours?.toFixed(2),
  };
  $("figures").replaceChildren(...Object.entries(figures).filter(([, value]) => value).map(
    ([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value))));
}

function renderMesh() {
  const { mesh, ranks } = data;
  const degrees = mesh && { pp: mesh.stages, dp_replicate: mesh.replicas, dp_shard: mesh.shards, cp: mesh.context, tp: mesh.tensor };
  $("degrees").textContent = Object.entries(degrees ?? {}).map((degree) => degree.join(" ")).join(" × ");
  const stages = [];
  ranks.forEach((node, rank) => {
    const runs = (stages[Math.floor((rank * (mesh?.stages ?? 1)) / ranks.length)] ??= []);
    if (runs.at(-1)?.node === node) runs.at(-1).last = rank;
    else runs.push({ node, first: rank, last: rank });
  });
  const chip = ({ node, first, last }) => element("span", { className: "rank" },
    `${node} `, element("small", {}, first === last ? `rank ${first}` : `ranks ${first}–${last}`));
  table("mesh", ["Stage", "Nodes"], [...stages.entries()],
    ([stage, runs]) => [mesh ? `stage ${stage}` : "all", element("div", {}, ...runs.map(chip))]);
}

function incidentCells(incident) {
  const { start, end, phases } = incident;
  const legend = spent(phases).map((kind) => key(`${label(kind)} ${duration(phases[kind])}`, KINDS[kind]));
  return [
    moment(start), key(kindOf(incident), MARKS[kindOf(incident)]),
    count(incident.step), incident.ranks.join(" → "), incident.tier,
    (incident.steps_redone_is_lower_bound ? "≥ " : "") + count(incident.steps_redone), duration(end - start),
    element("div", { className: "phases" }, bar(phases, end - start), element("small", {}, ...legend)),
    element("span", { className: incident.failure ? "bad" : "" }, incident.causes.join("; then ")),
  ];
}

function render() {
  const { accounting, chaos, incidents } = data;
  const total = data.wall_time;
  renderHeader();
  renderMesh();
  table("accounting", ["Kind", "Time", "Share", ""], spent(accounting), (kind) => [
    key(label(kind), KINDS[kind]), duration(accounting[kind]), percent(accounting[kind] / total),
    bar({ [kind]: accounting[kind] }, total),
  ]);
  table("checkpoints", ["Step", "Committed", "State"], data.checkpoints.toReversed(),
    ({ step, at, state, error }) => [count(step), moment(at), error ? status(`${state}: ${error}`, false) : state]);
  $("held-out").hidden = !data.answers.length;
  table("answers", ["Prompt", "In the data", "Before", "After"], data.answers,
    ({ prompt, expected, before, after }) => [prompt, expected, before, after]);
  $("storage").hidden = !data.outages.length;
  table("outages", ["Time", "Duration", "Error"], data.outages,
    ({ start, end, why }) => [moment(start), end ? duration(end - start) : "no end recorded", why]);
  $("listed").textContent = incidents.length < data.incident_count ? `the latest ${count(incidents.length)}` : "";
  table("incidents",
    ["Time", "Kind", "Step", "Ranks", "Restored from", "Redone", "Pause", "Phases", "Cause"],
    incidents.toReversed(), incidentCells);
  if (chaos) {
    $("chaos").hidden = false;
    table("checks", ["Guarantee", "Result", "Evidence"], chaos.checks,
      ({ promise, name, result, detail }) => [`${promise} ${name}`, status(result, result === "pass"), detail]);
    table("faults", ["Time", "Step", "Fault", "Node", "Phase", "Took effect", "Evidence"], chaos.faults, (fault) => [
      fault.timestamp && moment(fault.timestamp), fault.step, fault.kind, fault.node, fault.phase,
      status(fault.took_effect ? "yes" : "no", fault.took_effect), fault.detail,
    ]);
  }
  renderCharts();
}

async function poll(previous) {
  let text;
  try {
    const response = await fetch("data.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(await response.text());
    text = await response.text();
    if (text !== previous) {
      data = JSON.parse(text);
      render();
    }
  } catch (error) {
    $("error").textContent = `Not updating: ${error.message}`;
  }
  setTimeout(poll, POLL_MS, text);
}

render();
addEventListener("resize", renderCharts);
$("filter").addEventListener("input", renderCharts);
$("axis").addEventListener("change", renderCharts);
$("scale").addEventListener("change", () => {
  charts.loss.destroy();
  charts.loss = lossChart();
  renderCharts();
});
if ($("data").dataset.live === "true") setTimeout(poll, POLL_MS);
