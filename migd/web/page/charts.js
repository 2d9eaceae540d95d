// The charts of the last hour: load and memory of each node, and the freeze of each move.

import { byId, clock, colour, element, hue, list, millis, setAttribute } from "./elements.js";

/** The daemon's samples are this far apart, and it keeps an hour of them. */
const STEP_MS = 5000;
const KEPT_MS = 3600_000;
/** A chart shows the shortest of these spans that holds all samples, minutes. */
const SPANS = [1, 2, 4, 10, 20, 30, 60];
const MAX_LEGEND = 10;
const MARGIN = { left: 52, right: 6, top: 12, bottom: 20 };

/** For each node its samples, oldest first: time, load, share of memory. A node that was down has a time only. */
let series = new Map();
let moves = [];
let sampledAt = 0;
let isVisible = false;

/** Takes in the daemon's samples. */
export function remember(history) {
  const now = Date.now();
  const timed = (samples) => samples.map((sample, at) => [now - (samples.length - at) * STEP_MS, ...(sample ?? [])]);
  series = new Map(Object.entries(history).map(([node, samples]) => [node, timed(samples)]));
  sampledAt = 0;
}

/** Takes in a view of the cluster, and draws if it is time for a sample or there is a new move. */
export function sample({ nodes, migrations }) {
  const now = Date.now();
  const newest = moves[0]?.ended_unix_ms;
  moves = migrations.filter((move) => move.phase === "done");
  if (now - sampledAt < STEP_MS && moves[0]?.ended_unix_ms === newest) return;
  sampledAt = now;
  const next = (node) => {
    const figures = node.state === "down" ? [] : [node.load, 1 - node.mem_available_bytes / node.mem_total_bytes || 0];
    return [node.name, [...(series.get(node.name) ?? []).filter(([at]) => at > now - KEPT_MS), [now, ...figures]]];
  };
  series = new Map(nodes.map(next));
  const named = nodes.length <= MAX_LEGEND ? nodes : [];
  list(byId("legend"), named, (node) => node.name, ({ name }) => colour(element("li", "dot", name), name));
  drawCharts();
}

/** A round number that is not below `value`, and has a round half. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 6, 8, 10].find((step) => step * power >= value) * power;
}

/** Clears a chart and draws its axes. Returns the pen, and the functions from times and values to pixels. */
function frame(canvas, minutes, top, format, style) {
  const { clientWidth: width, clientHeight: height } = canvas;
  canvas.width = width * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  const pen = canvas.getContext("2d");
  pen.scale(devicePixelRatio, devicePixelRatio);
  const right = width - MARGIN.right;
  const x = (at) => right - (Math.max(sampledAt - at, 0) / (minutes * 60_000)) * (right - MARGIN.left);
  const y = (value) => height - MARGIN.bottom - (value / top) * (height - MARGIN.top - MARGIN.bottom);
  Object.assign(pen, { font: `11px ${style.fontFamily}`, textAlign: "right", textBaseline: "middle", lineJoin: "round" });
  for (const value of [0, top / 2, top]) {
    pen.fillStyle = style.getPropertyValue("--line");
    pen.fillRect(MARGIN.left, Math.round(y(value)), right - MARGIN.left, 1);
    pen.fillStyle = style.getPropertyValue("--faint");
    pen.fillText(format(value), MARGIN.left - 7, y(value));
  }
  pen.fillText(clock(sampledAt), right, height - 7);
  pen.textAlign = "left";
  pen.fillText(`${minutes} min ago`, MARGIN.left, height - 7);
  return { pen, x, y };
}

function lines({ pen, x, y }, column, paint) {
  const isCrowded = series.size > MAX_LEGEND;
  Object.assign(pen, { lineWidth: isCrowded ? 1 : 2, globalAlpha: isCrowded ? 0.55 : 1 });
  for (const [node, samples] of series) {
    pen.strokeStyle = paint(node);
    pen.beginPath();
    samples.forEach((one, at) => {
      if (one.length === 1) return;
      if (samples[at - 1]?.length > 1) pen.lineTo(x(one[0]), y(one[column]));
      else pen.moveTo(x(one[0]), y(one[column]));
    });
    pen.stroke();
  }
}

export function drawCharts() {
  const all = [...series.values()];
  const most = (column) => Math.max(0, ...all.map((one) => Math.max(...one.map((sample) => sample[column] ?? 0))));
  const oldest = Math.min(sampledAt, ...all.map((samples) => samples[0]?.[0] ?? sampledAt));
  const minutes = SPANS.find((span) => sampledAt - oldest <= span * 60_000) ?? SPANS.at(-1);
  const recent = moves.filter((move) => move.ended_unix_ms > sampledAt - minutes * 60_000);
  const [load, memory, freeze] = [most(1), most(2), Math.max(0, ...recent.map((move) => move.freeze_ms))];
  const percent = (share) => `${Math.round(share * 100)} %`;
  const describe = (id, what, figure) => setAttribute(byId(id), "aria-label", `${what} in the last ${minutes} min: ${figure}`);
  describe("load-chart", "The highest load of a node", load.toFixed(2));
  describe("memory-chart", "The most memory in use on a node", percent(memory));
  describe("freeze-chart", "The longest freeze", millis(freeze));
  if (!isVisible || sampledAt === 0) return;
  const style = getComputedStyle(document.body);
  const paint = (node) => `hsl(${hue(node)} 72% ${style.getPropertyValue("--node-light")})`;
  lines(frame(byId("load-chart"), minutes, ceiling(Math.max(load, 1)), String, style), 1, paint);
  lines(frame(byId("memory-chart"), minutes, Math.min(ceiling(Math.max(memory, 0.1)), 1), percent, style), 2, paint);
  const format = (ms) => (ms < 1000 ? `${ms} ms` : `${ms / 1000} s`);
  const { pen, x, y } = frame(byId("freeze-chart"), minutes, ceiling(Math.max(freeze, 10)), format, style);
  for (const move of recent) {
    pen.fillStyle = paint(move.to);
    pen.beginPath();
    pen.arc(x(move.ended_unix_ms), y(move.freeze_ms), 3.5, 0, 2 * Math.PI);
    pen.fill();
  }
}

new ResizeObserver(drawCharts).observe(byId("history"));
new IntersectionObserver((entries) => {
  isVisible = entries.at(-1).isIntersecting;
  drawCharts();
}).observe(byId("history"));
