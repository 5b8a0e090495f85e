// Draws the tables of groups, failovers, stalls, audit findings, GPUs and other frontends.

import { byId, clock, count, duration, h, keyed, ms, setText } from "./dom.js";
import { backAfter, failoverKey } from "./timeline.js";

const FAILOVERS_SHOWN = 50;
const STALLS_SHOWN = 10;

function table(id, caption, columns, items, key) {
  const element = byId(id);
  if (element.tHead === null) {
    element.append(h("caption", { class: "unseen" }, caption));
    const names = columns.map(([name, , kind]) => h("th", { scope: "col", class: kind }, name));
    element.append(h("thead", {}, h("tr", {}, ...names)), h("tbody"));
  }
  const makeRow = () => h("tr", {}, ...columns.map(([, , kind], i) => (i ? h("td", { class: kind }) : h("th", { scope: "row" }))));
  keyed(element.tBodies[0], items, key, makeRow, (row, item) => {
    columns.forEach(([, show], i) => show(row.cells[i], item));
  });
}

const text = (show) => (cell, item) => setText(cell, show(item));

function state(cell, group) {
  if (cell.firstElementChild === null) cell.append(h("span"));
  cell.firstElementChild.className = `pill ${group.slowdown ? "suspect" : group.state}`;
  setText(cell.firstElementChild, group.slowdown ? `${group.state}, ${group.slowdown}× slower` : group.state);
  cell.title = group.cause ?? "";
}

const GROUPS = [
  ["group", text((g) => g.name)],
  ["state", state],
  ["role", text((g) => (g.work ? `${g.role}, ${g.work}` : g.role))],
  ["epoch", text((g) => String(g.epoch)), "number"],
  ["running", text((g) => count(g.running)), "number"],
  ["queued", text((g) => count(g.queued)), "number"],
  ["KV reused", text((g) => (g.kv ? `${count(g.kv.kept_tokens)} tokens` : "–")), "number"],
  ["KV replicated to", text((g) => (g.shadow?.to === null || g.shadow?.to === undefined ? "–" : `group ${g.shadow.to}`))],
  ["KV covered", text((g) => (g.shadow?.coverage === undefined ? "–" : `${Math.round(100 * g.shadow.coverage)} %`)), "number"],
  ["replication lag", text((g) => (g.shadow ? `${count(g.shadow.lag_tokens)} tokens, ${ms(g.shadow.lag_ms)}` : "–")), "number"],
  ["weight version", text((g) => g.weight_version ?? "–")],
  ["host", text((g) => (g.link === "local" ? g.host || "local" : `${g.host} (link ${g.link})`))],
  ["rank pids", text((g) => g.pids.ranks.join(" ") || "–")],
  ["cause", text((g) => (g.state === "ready" ? "" : g.cause)), "wide"],
];

const STALLS = [
  ["time", text((s) => clock(Date.parse(s.at)))],
  ["group", text((s) => String(s.group))],
  ["duration", text((s) => duration(s.seconds)), "number"],
  ["streams", text((s) => `${count(s.streams)} of ${count(s.of)}`), "number"],
  ["what the group was doing", text((s) => s.meanwhile), "wide"],
];

const FINDINGS = [
  ["time", text((f) => clock(Date.parse(f.at)))],
  ["group", text((f) => String(f.group))],
  ["found", text((f) => (f.kind === "kv" ? "corrupt KV cache" : "wrong output (weights or hardware)")), "wide"],
  ["difference", text((f) => `${f.difference} nats`), "number"],
  ["threshold", text((f) => `${f.threshold} nats`), "number"],
  ["requests affected", text((f) => count(f.requests)), "number"],
  ["state", text((f) => f.state)],
];

function drawIntegrity(integrity) {
  byId("integrity-part").hidden = !integrity;
  if (!integrity) return;
  const { audits, last_audit_s, findings } = integrity;
  const counts = `${count(audits.healthy)} healthy, ${count(audits.corrupt)} corrupt, ${count(audits.inconclusive)} inconclusive`;
  setText(byId("audits"), last_audit_s === null ? "No audit yet." : `Audits: ${counts}. The last was ${duration(last_audit_s)} ago.`);
  table("findings", "Findings of audits, newest first", FINDINGS, [...findings].reverse(), (f) => `${f.at} ${f.group}`);
  byId("findings").hidden = findings.length === 0;
}

const DEVICES = [
  ["GPU", text((d) => (d.host ? `${d.host}:${d.index}` : String(d.index)))],
  ["UUID", text((d) => d.uuid || "–")],
  ["state", text((d) => d.state)],
  ["reason", text((d) => d.reason), "wide"],
];

const LAYOUTS = [
  ["group", text((l) => l.group)],
  ["layout", text((l) => l.layout ?? "no GPUs")],
  ["configured", text((l) => l.configured)],
  ["why it waits", text((l) => l.reason), "wide"],
];

function drawDevices({ devices = [], layouts = [] }) {
  const lost = devices.filter((d) => d.state === "quarantined" || d.state === "unreachable");
  const affected = layouts.filter((l) => l.displaced || l.reason);
  byId("devices-part").hidden = lost.length + affected.length === 0;
  table("devices", "GPUs that are out of service", DEVICES, lost, (d) => `${d.host} ${d.index} ${d.uuid}`);
  table("layouts", "Worker groups that have lost GPUs", LAYOUTS, affected, (l) => l.group);
  byId("devices").hidden = lost.length === 0;
  byId("layouts").hidden = affected.length === 0;
}

function when(choose) {
  return (cell, failover) => {
    if (cell.firstElementChild === null) {
      cell.append(h("button", { type: "button", class: "link", onclick: () => choose(failover) }));
    }
    setText(cell.firstElementChild, clock(Date.parse(failover.at)));
  };
}

function back(server, failover) {
  const seconds = backAfter(server, failover);
  return seconds === undefined ? "–" : seconds === null ? "not yet" : duration(seconds);
}

export function drawTables(server, choose) {
  const { groups, failovers, standstills, frontends } = server.status;
  table("groups", "Worker groups", GROUPS, groups, (group) => group.id);
  const columns = [
    ["time", when(choose)],
    ["group", text((f) => String(f.group))],
    ["epoch", text((f) => String(f.epoch)), "number"],
    ["cause", text((f) => f.cause), "wide"],
    ["detection", text((f) => ms(f.detect_ms)), "number"],
    ["migrated", text((f) => count(f.redirected)), "number"],
    ["stall p50", text((f) => ms(f.stall_ms?.p50)), "number"],
    ["stall max", text((f) => ms(f.stall_ms?.max)), "number"],
    ["tokens reused", text((f) => count(f.restored_tokens)), "number"],
    ["tokens recomputed", text((f) => count(f.recomputed_tokens)), "number"],
    ["saved", text((f) => count(f.saved)), "number"],
    ["lost", text((f) => count(f.lost)), "number"],
    ["aborted", text((f) => count(f.aborted)), "number"],
    ["recovery", text((f) => back(server, f)), "number"],
  ];
  table("failovers", "Failovers, newest first", columns, failovers.slice(-FAILOVERS_SHOWN).reverse(), failoverKey);
  byId("failovers").hidden = failovers.length === 0;
  byId("no-failovers").hidden = failovers.length > 0;
  table("standstills", "Stalls, newest first", STALLS, standstills.slice(-STALLS_SHOWN).reverse(),
    (standstill) => `${standstill.at} ${standstill.group}`);
  byId("standstills").hidden = standstills.length === 0;
  byId("no-standstills").hidden = standstills.length > 0;
  drawIntegrity(server.status.integrity);
  drawDevices(server.status);
  byId("frontends-part").hidden = frontends.length === 0;
  table("frontends", "Frontends", [["name", text((f) => f.name)], ["state", text((f) => f.state)], ["address", text((f) => f.url)]],
    frontends, (frontend) => frontend.name);
}
