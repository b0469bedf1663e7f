// The contract between the shell and its pages, and the server's documents (docs/http/).

/** What a page may use while it is open. */
export interface Visit {
  /** The URL's query parameters. */
  params: URLSearchParams;
  /** Aborted when the user leaves the page. */
  signal: AbortSignal;
  /** Redraws the screen without reloading data. */
  draw(): void;
  /** Loads the page's data again, and draws it. */
  refresh(): Promise<void>;
  /** Sets URL parameters. An empty value removes the parameter. */
  set(params: Record<string, string | number | undefined>): void;
  /** A handler that runs one change at a time, shows its failure, and refreshes. */
  act(change: (event: Event) => Promise<unknown>): (event: Event) => Promise<void>;
}

/** An open page. Each module in `pages/` exports `open(visit)`, which returns one. */
export interface Page<Data> {
  title?: string;
  /** The refresh interval in seconds. If omitted, the page is only refreshed manually. */
  every?: number;
  load(): Promise<Data>;
  view(data: Data): unknown;
}

export type Key = string | Uint8Array;

/** A value: JSON as its exact text, or bytes with a media type. */
export type Content = { json: string } | { bytes: Uint8Array; type: string };

/** A value above 16 MiB. The page never holds its bytes, so it cannot be part of a write. */
export type Large = { size: number; type: string };

/** One version of a row in a list. */
export interface Version {
  key: Key;
  time: number;
  author?: string;
  /** The expiry timestamp. */
  expires?: number;
  /** Undefined for a deletion. */
  content?: Content | Large;
  /** The full size of the value, if `content` is truncated. */
  clipped?: number;
}

/** A staged edit. */
export interface Edit {
  table: string;
  key: Key;
  /** The timestamp at which the user saw the row. */
  base: number;
  expires?: string;
  before?: Content;
  /** Undefined for a deletion. */
  after?: Content;
}

export interface Status {
  cell: string;
  host: string;
  well: boolean;
  summary: string;
  mayFail: number | null;
  problems: { name: string; subject: string; detail: string; meaning: string; action: string }[];
  atlasVersion: number;
  peers: Peer[];
  cohorts: Cohort[];
  resharding: { from: string[][]; to: string[][]; slices: number; moved: number } | null;
  catalog: { leader: string | null; members: { host: string; votes: boolean | null }[] };
}

export interface Partitions {
  largest: (NamedRow & { cohort: number; rows: number })[];
  countedAt: number | null;
  busiest: (NamedRow & { cohort: number; reads: number; writes: number })[];
}

export interface Peer {
  host: string;
  name?: string | null;
  isMe: boolean;
  health: string;
  /** The peer did not respond to this status request, whatever gossip reports in `health`. */
  unresponsive?: boolean;
  peerAddr: string | null;
  httpAddr: string | null;
  build: string | null;
  draining: boolean;
  diskFreeBytes: number | null;
  cohorts: number;
  leads: number;
  facts?: Record<string, unknown>;
}

export interface Progress {
  bytes: number;
  bytesTotal: number | null;
  bytesPerSecond: number | null;
  secondsLeft?: number | null;
  waitsFor?: string | null;
}

export interface Cohort {
  index: number;
  state: string;
  origin: string[];
  target: string[];
  leader: string | null;
  replicas: { host: string; lag: number | null; copy: Progress | null }[];
  bytes: number | null;
  rows: number | null;
  moving: Progress | null;
}

export interface Plan {
  atlasVersion: number;
  atlas: { hosts: string[] }[];
  leaders: (string | null)[];
  text: string;
  advice: string | null;
}

export interface Erasure {
  id: string;
  done: boolean;
  waitingFor: string[];
  /** Other cells that may still have the rows. If there are any, it will never be done. */
  unconfirmed?: string[];
  /** The copies that could not be removed. */
  notes: string[];
}

export interface TableInfo {
  id: string;
  name?: string | null;
  oldest?: number;
  rows?: number;
  diskBytes?: number;
  dropped?: number;
  settings?: Record<string, string>;
  /** For each index, `ready` or the reason why it is not. */
  indexes?: Record<string, string>;
}

export interface Series {
  missing?: string[];
  start: number;
  step: number;
  series: { name: string; title: string; unit: string; values: (number | null)[] }[];
}

export interface NamedRow {
  table: string | null;
  key?: string;
  keyBase64?: string;
  keyHidden?: boolean;
  keyClipped?: boolean;
}

export interface SlowRequest extends NamedRow {
  time: number;
  host: string;
  requestId: string;
  method: string;
  route: string;
  status: number;
  seconds: number;
  phases: { name: string; seconds: number }[];
  why: string;
}

export interface Load {
  missing: string[];
  hot: (NamedRow & { cohort: number; reads: number; writes: number; share: number })[];
  cohorts: { cohort: number; reads: number; writes: number }[];
  slow: SlowRequest[];
}

export interface Drive {
  path: string;
  primary: boolean;
  state: string;
  usedBytes: number;
  freeBytes: number;
  replicas: number;
  trouble: string | null;
}

export interface LogLine {
  time: number;
  level: string;
  target: string;
  message: string;
  fields: Record<string, unknown>;
}

export interface AppInfo {
  name: string;
  version: number;
  handlers: string;
  builtIn: boolean;
  paused: boolean;
  manifest: unknown;
  /** Whether each secret has a value. */
  secrets: Record<string, boolean>;
  warnings?: string[];
  versions: { version: number; time: number }[];
}

export interface AppStatus {
  app: string;
  version: number;
  workers: number;
  handlers: Record<string, HandlerStatus>;
  missing: string[];
}

export interface HandlerStatus {
  on: string[];
  waiting: number;
  running: number;
  dead: number;
  oldestSeconds: number;
  donePerSecond: number;
  failedPerSecond: number;
  p50Millis: number;
  p99Millis: number;
  /** Keyed by receiver, as `app@handler`. */
  emitsPerSecond: Record<string, number>;
}

export interface AppLine {
  time: number;
  host: string;
  handler: string;
  text: string;
}

export interface DeadEvent {
  id: string;
  handler: string;
  key: string | null;
  time: number;
  error: string;
  run: string | null;
  steps: Step[];
}

export interface Step {
  name: string;
  time: number;
  result: string | null;
  error: string | null;
}

export interface WaitingEvent {
  id: string;
  handler: string;
  key: string | null;
  run: string | null;
  due: number;
  attempts: number;
  error: string | null;
  steps: Step[];
  waitsFor: string | null;
}

export interface Run {
  id: string;
  handler: string;
  time: number;
  state: string;
  events: number;
  error: string | null;
  workflows: { handler: string; steps: Step[] }[];
}

export interface GroupStatus {
  name: string;
  cell: string;
  ranges: GroupRange[];
  links: GroupLink[];
  findings: {
    conflictsToday: number;
    openStrays: number;
    checks: { with: string; ended: number; differing: number }[];
  };
}

export interface GroupRange {
  table: string;
  key: string;
  end: string | null;
  writer: string;
  changing: boolean;
  filling: boolean;
  cleaning: boolean;
}

export interface GroupLink {
  from: string;
  completeUntil: number | null;
  lagSeconds: number | null;
  rowsPerSecond: number;
  consistent: boolean;
  lapsed: boolean;
  waits: string | null;
  merges: { range: string; rows: number; deletions: number; needsConsent: boolean }[];
}

export interface GroupWrite {
  cell: string;
  time: number;
}

export interface Conflict {
  row: string;
  winner: GroupWrite;
  loser: GroupWrite;
}

export interface DivergentWrite {
  row: string;
  written: GroupWrite;
  contentType: string | null;
  value: string | null;
}

export interface BackupTarget {
  target: string;
  host: string;
  restorable: number | null;
  backedUp: number | null;
  verified: number | null;
  running: boolean;
  late: string | null;
  archiveTrouble: string | null;
  backupTrouble: string | null;
  verifyTrouble: string | null;
}

export interface QueryAnswer {
  columns: string[];
  rows: unknown[][];
  matched: number;
  seconds: number;
  coverage: { complete: boolean; text: string };
}

export interface Demo {
  serving: string | null;
  peers: { host: string; state: string }[];
  load: { done: number; failed: number };
  actions: { action: string; key: string; label: string }[];
}
