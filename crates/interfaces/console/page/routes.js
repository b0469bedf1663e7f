// The pages, in the order of the menu. Each one is the module `pages/NAME.js`.

/** @import { Icon } from "./ui.js" */

/** `key` follows `g` in the shortcut, and `group` begins a part of the menu.
 * @type {{name: Icon, title: string, key: string, group?: string}[]} */
export const MENU = [
  { name: "overview", title: "Overview", key: "o" },
  { name: "rows", title: "Rows", key: "r", group: "Data" },
  { name: "changes", title: "Changes", key: "c" },
  { name: "schema", title: "Schema", key: "s" },
  { name: "apps", title: "Apps", key: "e" },
  { name: "access", title: "Access", key: "u" },
  { name: "atlas", title: "Atlas", key: "a", group: "Cell" },
  { name: "peers", title: "Peers", key: "p" },
  { name: "groups", title: "Replication", key: "n" },
  { name: "backups", title: "Backups", key: "b" },
  { name: "load", title: "Load", key: "l", group: "Monitoring" },
  { name: "charts", title: "Charts", key: "h" },
  { name: "jobs", title: "Jobs", key: "j" },
  { name: "log", title: "Log", key: "g" },
  { name: "flock", title: "Gossip", key: "f" },
];

/** The entry of the menu under which a page appears.
 * @param {string} page */
export const entryOf = (page) => MENU.find(({ name }) => name === (page === "row" ? "rows" : page));
