// Draws the owners over time: a row for each change, newest first, with the owners that it left and its causes.

import { count, element, formatTime, names, whole } from "./dom.js";

const LABELLED_MAX = 16; // with more cells, only every eighth has its number

// Returns the names that the rows mention, so that former members can get a colour too.
export function listPastOwners(rows) {
  return new Set(rows.flatMap((row) => row.owners ?? row.shares.map(([name]) => name)).filter(Boolean));
}

// `paint(node, name)` gives a node its owner's colour.
export function drawRows(rows, { terms, paint }) {
  if (!rows.length) return [];
  const drawn = rows.map((row) =>
    element("li", {}, formatTime(1000 * row.at_s), row.owners ? drawCells(row, terms, paint) : drawShares(row, terms, paint),
      element("div", { class: "causes" }, ...row.moves.map((move) => describeMove(move, terms)))));
  return rows[0].owners ? [drawNumbers(rows[0].owners.length, terms), ...drawn] : drawn;
}

export function drawLegend(rows, paint) {
  return [...listPastOwners(rows)].sort(names.compare).map((name) => element("li", {}, paint(element("i"), name), name));
}

// Lists the owners of one shard or actor, from the replies of ListOwners.
export function listTenures(owners) {
  return owners.map(({ host, since_s, fence, reason }) =>
    element("li", {}, Number(since_s) ? formatTime(1000 * since_s) : element("time", {}, "earlier"),
      element("span", {}, element("strong", {}, host || "nobody"), reason && `: ${reason}`,
        fence === "0" ? "" : element("small", {}, ` fence ${fence}`))));
}

function drawNumbers(slots, terms) {
  const cells = Array.from({ length: slots }, (_, at) => element("span", {}, slots <= LABELLED_MAX || at % 8 === 0 ? String(at) : ""));
  return element("li", { class: "numbers", "aria-hidden": "true" }, element("span", {}, terms.Slot),
    element("div", { class: slots <= LABELLED_MAX ? "strip" : "strip sparse" }, ...cells));
}

function drawCells({ owners, moved }, terms, paint) {
  const cells = owners.map((name, at) => {
    const kind = moved.includes(at) ? "moved" : "kept";
    return paint(element("i", { class: kind, title: `${terms.Slot} ${at}: ${name || "nobody"}` }), name);
  });
  return element("div", { class: "strip", "aria-hidden": "true" }, ...cells);
}

function drawShares({ shares }, terms, paint) {
  const last = (name) => Number(!name) + Number(name === "");
  const sorted = shares.toSorted(([a], [b]) => last(a) - last(b) || names.compare(a ?? "", b ?? ""));
  const parts = sorted.map(([name, slots, gained]) => {
    const owner = name === null ? `Other ${terms.host}s` : name || "Nobody";
    const title = `${owner}: ${count(slots, terms.slot)}, ${whole.format(gained)} of them new`;
    const pieces = [["kept", slots - gained], ["moved", gained]].filter(([, size]) => size);
    return resize(element("span", { title }, ...pieces.map(([kind, size]) => resize(paint(element("i", { class: kind }), name), size))), slots);
  });
  return element("div", { class: "strip shares", "aria-hidden": "true" }, ...parts);
}

function resize(node, size) {
  node.style.flexGrow = size;
  return node;
}

function describeMove({ count: moved, slots, to, reason }, terms) {
  const which = slots.length ? `${terms.Slot}${moved > 1 ? "s" : ""} ${slots.join(", ")}` : count(moved, terms.slot);
  return element("p", {}, `${which} to ${to}: `, element("strong", {}, reason));
}
