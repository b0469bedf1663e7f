export const table = "t"
export const on = { hear: "table watched" }
export const limits = { cpuMillis: 20000 }

export function add(n, db) {
  const sum = (db.get("t", db.key) ?? 0) + n
  db.put("t", db.key, sum)
  if (sum < 0) throw refuse(402, "too little")
  return sum
}
export function look({ times }, db) {
  return db.get("t", db.key) * times
}
export function list(options, db) {
  db.put("t", "own", 1)
  return db.scan("t", "", undefined, 10, options).map(row => row.key)
}
export function twice(_, db) {
  db.create("t", "new", 1)
  db.create("t", "new", 2)
}
export function fan(n, db) {
  for (let at = 0; at < n; at++) db.emit("echo", at, at % 2 ? { key: `k${at}` } : {})
}
export function who(_, db) {
  return db.caller ?? null
}
export async function whoCalls(_, flow) {
  await flow.sleep("1ms")
  return [flow.caller, await flow.call("who")]
}
export async function nap(_, flow) {
  await flow.sleep("1h")
}
export function find(_, db) {
  return db.query("t", "any", { is: 1 })
}
export function echo(data) {
  return data
}
export function flood(n, db) {
  for (let at = 0; at < n; at++) db.emit("note", at)
}
export function note(at, db) {
  db.create("seen", at, 1)
}
export function hear({ key, value, deleted, expired }, db) {
  const what = expired ? "expired" : deleted ? "deleted" : (value.length ?? value)
  db.put("seen", key, [...(db.get("seen", key) ?? []), what])
}
export async function chain(n, flow) {
  return n === 0 ? 0 : 1 + (await flow.call("chain", n - 1))
}
export function crowd(n, db) {
  for (let at = 0; at < n; at++) db.emit("chain", 1)
}
export async function steps(n, flow) {
  let sum
  for (let step = 0; step < n; step++) {
    sum = await flow.transaction(db => add(1, db))
    await flow.sleep("100ms")
  }
  return sum
}
export async function early(_, flow) {
  await flow.finish("soon")
  await flow.transaction(db => db.put("t", db.key, "late"))
}
