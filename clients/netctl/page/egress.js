// The line under a service with --egress: where its connections leave the cluster.

import { h } from "./dom.js";
import { dot } from "./marks.js";

/** Whether a fault closes one of the service's ways out. A family without an address is closed by choice. */
export const isCutOff = ({ ways_out }) => ways_out.some((way) => way.node === null && (way.address || way.gateway));

export function waysOut({ ways_out }, view) {
  const ways = ways_out.map((way) => h("span", {}, describe(way, view)));
  return h("p", {}, h("span", { class: "muted" }, "Way out"), ways);
}

function describe({ family, address, gateway, endpoint, node }, view) {
  if (!address && !gateway) return h("span", { class: "muted" }, `${family} has no address and is refused`);

  const way = address ? ["from ", h("code", {}, address)] : ["through ", h("b", {}, endpoint ?? gateway)];
  if (node === null) return [way, " · ", h("b", { class: "bad" }, "closed")];
  return [way, " on ", dot(node), view.nodeName(node)];
}
