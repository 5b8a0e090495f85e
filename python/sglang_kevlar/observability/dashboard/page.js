// Entry point: polls the server's state once a second, and renders the dashboard.

import { drawChart } from "./charts.js";
import { byId, clock, count, duration, h, keyed, ms, setText } from "./dom.js";
import { Server } from "./server.js";
import { drawTables } from "./tables.js";
import { cost, failoverKey, Timeline } from "./timeline.js";

// The lines of the two charts: [class, name, column in the rows of /kevlar/history]
const FIRST = [["max", "max", 3], ["p50", "p50", 2]];
const INTER = [["max", "max", 6], ["p99", "p99", 5], ["p50", "p50", 4]];

const timeline = new Timeline();
const server = new Server(draw, askForKey);
// Keys of the failovers that a screen reader has announced, or null before the first response.
let announced = null;

function draw() {
  if (server.waitsForKey) return;
  drawConnection();
  if (server.history === null) return;
  byId("key").hidden = true;
  const seconds = Number(document.querySelector("#span input:checked").value);
  const { version, upstream, uptime_s, weights, relay_resume } = server.status;
  const about = [`${version}, SGLang ${upstream}, frontend uptime ${duration(Math.floor(uptime_s))}`];
  if (weights?.state === "running") {
    about.push(`rolling weight update to ${weights.model_path}: ${weights.doing}`);
  }
  if (relay_resume) about.push(describeRelayResume(relay_resume));
  setText(byId("about"), about.join("; "));
  drawTiles();
  timeline.draw(server, seconds);
  drawChart("first", server, seconds, FIRST);
  drawChart("inter", server, seconds, INTER);
  drawTables(server, (failover) => timeline.choose(failover));
  if (server.silentSince === null) announce();
}

function describeRelayResume(coverage) {
  const replayed = Object.entries(coverage).flatMap(([path, parts]) => {
    const names = Object.keys(parts).filter((name) => parts[name] === "replay");
    return names.length ? [`${path} (${names.join(", ")})`] : [];
  });
  if (replayed.length === 0) return "relayed streams can resume inside text, tool calls and JSON output";
  return `relayed streams that resume only if another worker repeats the same output: ${replayed.join(", ")}`;
}

function drawConnection() {
  const pill = byId("connection");
  const silent = server.silentSince !== null;
  pill.className = `pill ${silent ? "down" : "ready"}`;
  pill.title = server.problem;
  setText(pill, silent ? `server unreachable since ${clock(server.silentSince)}` : "live");
  document.body.classList.toggle("stale", silent);
  document.title = `${silent ? "unreachable" : served()} - SGLang-Kevlar`;
}

function served() {
  const groups = server.status?.groups ?? [];
  return `${groups.filter((group) => group.state === "ready").length} of ${groups.length}`;
}

function drawTiles() {
  const { groups, held } = server.status;
  const { rolling } = server.history;
  // Formats as "15 / 108 ms", with a single unit if both values share it.
  const both = (latency) => {
    const [p50, p99] = [ms(latency.p50), ms(latency.p99)];
    const unit = / (ms|s)$/.exec(p99)?.[0];
    return `${unit && !p50.startsWith("<") && p50.endsWith(unit) ? p50.slice(0, -unit.length) : p50} / ${p99}`;
  };
  const tiles = [
    ["groups ready", served()],
    ["running requests", count(groups.reduce((sum, group) => sum + group.running, 0))],
    ["waiting for a group", count(held)],
    ["output tokens/s", count(rolling.tokens_per_s)],
    ["TTFT, p50 / p99", both(rolling.first_token_ms)],
    ["ITL, p50 / p99", both(rolling.inter_token_ms)],
    ["max ITL, last minute", ms(rolling.inter_token_ms.max)],
  ];
  keyed(byId("tiles"), tiles, (tile) => tile[0],
    (tile) => h("div", {}, h("dt", {}, tile[0]), h("dd")),
    (element, tile) => setText(element.lastElementChild, tile[1]));
}

function announce() {
  const { failovers } = server.status;
  // A failover is announced when all its requests have resumed, because its cost is only known then.
  const finished = failovers.filter((failover) => failover.pending === 0);
  if (announced === null) announced = new Set(finished.map(failoverKey));
  const news = finished.filter((failover) => !announced.has(failoverKey(failover)));
  announced = new Set(finished.map(failoverKey));
  if (news.length) {
    setText(byId("news"), news.map((one) => `Group ${one.group} failed over: ${one.cause}. ${cost(one)}.`).join(" "));
  }
}

function askForKey(refused) {
  byId("key").hidden = false;
  setText(byId("key-problem"), refused ? "The server rejected this API key." : "");
  setText(byId("connection"), "API key required");
  byId("key-input").focus();
}

byId("key").addEventListener("submit", (event) => {
  event.preventDefault();
  const input = byId("key-input");
  const key = input.value;
  input.value = "";
  server.useKey(key);
});
byId("span").addEventListener("change", draw);
server.run();
