// The peers of the cell, and the leader of each cohort. This is only a hint about where to send a
// request first. Correctness does not depend on it.

/**
 * Reads `host:port`, `:port` or a URL, and returns a URL without a slash at its end.
 * @param {string} text @param {string} protocol The default scheme.
 */
export function parseAddress(text, protocol) {
  const named = text.startsWith(":") ? `localhost${text}` : text;
  try {
    const url = new URL(named.includes("://") ? named : `${protocol}//${named}`);
    if (!/^https?:$/.test(url.protocol) || url.username || url.search || url.hash) return undefined;
    return url.origin + url.pathname.replace(/\/+$/, "");
  } catch {
    return undefined;
  }
}

export class Topology {
  cell = 0n;
  /** The addresses of all peers. @type {string[]} */
  peers = [];
  /** The addresses of each cohort's hosts, with the leader first. @type {string[][]} */
  cohorts = [];
  /** @type {Map<string, bigint>} */
  tables = new Map();

  /** Reads the response to `GET /flock`. @param {any} flock @param {string} protocol */
  static parse(flock, protocol) {
    try {
      const topology = new Topology();
      const addresses = new Map();
      for (const { host, httpAddr } of flock.peers) {
        const address = parseAddress(String(httpAddr), protocol);
        if (address) addresses.set(host, address);
      }
      topology.cell = BigInt(flock.cell);
      topology.peers = [...addresses.values()];
      for (const { leader, hosts } of flock.cohorts) {
        topology.cohorts.push([leader, ...hosts].flatMap((host) => addresses.get(host) ?? []));
      }
      for (const [name, id] of Object.entries(flock.tables ?? {})) {
        topology.tables.set(name, BigInt(id));
      }
      return topology;
    } catch {
      return undefined;
    }
  }

  /**
   * The leader, the cohort's other hosts, then all peers. `turn` rotates these to spread the load.
   * @param {number | undefined} hash Its low bits pick the cohort.
   * @param {number} turn
   */
  order(hash, turn) {
    const count = this.cohorts.length;
    const hosts = hash !== undefined || count === 1 ? this.cohorts[(hash ?? 0) & (count - 1)] : [];
    const first = turn % (this.peers.length || 1);
    return [...(hosts ?? []), ...this.peers.slice(first), ...this.peers.slice(0, first)];
  }
}
