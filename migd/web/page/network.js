// @ts-check
// Services with their copies, the routes to them, and the busiest connections.

import { byId, bytes, element, list, setText, show } from "./elements.js";

/**
 * @typedef {{ number: number, state: string, node: string | null, endpoint: string | null, restarts: number, note: string | null }} Copy
 * @typedef {{ name: string, user: string, wanted: number, copies: Copy[] }} Service
 * @typedef {{ port: number, protocol: string, host: string | null, path: string | null, service: string, address: string | null }} Route
 * @typedef {{ route: Route, holder: string | null, troubles: [node: string, why: string][] }} Served
 * @typedef {{ job: string, peer: string, protocol: string, flows: number, bytes: number, bytes_per_sec: number }} Talker
 * @typedef {{ from: string, to: string, connections: number, sent_bytes: number, sent_bytes_per_sec: number }} Link
 * @typedef {{ services: Service[], routes: Served[], talkers: Talker[], links: Link[], gaps: string[] }} View
 * @typedef {string | number | null} Cell
 */

/** Fills the body of a table, which is shown only if it has rows. */
function fill(/** @type {string} */ id, /** @type {Cell[][]} */ rows) {
  show(byId(id).closest("table"), rows.length > 0);
  list(
    byId(id),
    [...rows.entries()],
    ([at]) => at,
    ([, cells]) => element("tr", "", ...cells.map(() => element("td"))),
    (row, [, cells]) => cells.forEach((cell, at) => setText(row.children[at], String(cell ?? "–"))),
  );
}

const rate = (/** @type {number} */ count) => `${bytes(count)}/s`;

/** @returns {Cell[][]} */
function rowsOf(/** @type {Service} */ { name, user, wanted, copies }) {
  if (copies.length === 0) return [[name, user, `0 of ${wanted}`, null, null, null, null, null]];
  return copies.map((copy) => [name, user, `${copy.number} of ${wanted}`, copy.state, copy.node, copy.endpoint, copy.restarts, copy.note]);
}

/** @returns {Cell[]} */
function rowOf(/** @type {Served} */ { route, holder, troubles }) {
  const trouble = troubles.map(([node, why]) => `${node}: ${why}`).join("; ");
  const address = route.address && `${route.address} on ${holder ?? "no node"}`;
  return [route.port, route.protocol, route.host, route.path, route.service, address, trouble || null];
}

export function drawNetwork(/** @type {View} */ { services, routes, talkers, links, gaps }) {
  // The panel appears with the first service or connection, and stays.
  if (byId("network").hidden && services.length + talkers.length === 0) return;
  show(byId("network"), true);
  show(byId("network-gaps"), gaps.length > 0);
  setText(byId("network-gaps"), `Something is missing: ${gaps.join("; ")}.`);
  fill("copies", services.flatMap(rowsOf));
  fill("routes", routes.map(rowOf));
  fill("talkers", talkers.map((one) => [one.job, one.peer, one.protocol, one.flows, bytes(one.bytes), rate(one.bytes_per_sec)]));
  const sorted = links.toSorted((one, other) => `${one.from} ${one.to}`.localeCompare(`${other.from} ${other.to}`));
  fill("links", sorted.map((one) => [one.from, one.to, one.connections, bytes(one.sent_bytes), rate(one.sent_bytes_per_sec)]));
}
