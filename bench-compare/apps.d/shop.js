// Skein's side of all parts except the trigger.
export const table = "stock"

export function order(want, db) {
  const left = db.get("stock", db.key).left
  if (left < want.n) throw refuse(409, `only ${left} left`)
  db.put("stock", db.key, { left: left - want.n })
  db.create("orders", db.id("orders"), { sku: db.key, n: want.n })
  return { left: left - want.n }
}

export function job() {}

export function postpone(count, db) {
  for (let n = 0; n < count; n++) db.emit("job", { n }, { in: "1d" })
}

export async function steps(_, flow) {
  for (let n = 0; n < 10; n++) await flow.transaction(db => { db.create("orders", db.id("orders"), { n }) })
}
