// A shop: a transaction, a trigger that is a workflow, and a schedule.
// It needs the tables stock, orders, labels and counts.
export const table = "stock" // /shop@order/apples runs at the leader of the row `apples`
export const on = { ship: "table orders", count: "every 1h" }
export const allow = { fetch: ["api.post.example"] }

// A plain function is a transaction.
export function order(want, db) {
  if (!(Number.isInteger(want?.n) && want.n > 0)) throw refuse(400, "n is a positive number")
  const left = db.get("stock", want.sku) ?? 0
  if (left < want.n) throw refuse(409, `only ${left} left`) // nothing is written
  db.put("stock", want.sku, left - want.n)
  db.create("orders", db.id("orders"), want)
  return { left: left - want.n }
}

// An async function is a workflow: no finished step is repeated.
export async function ship(change, flow) {
  if (change.deleted) return
  const label = await flow.step("label", async () => {
    const response = await flow.fetch("https://api.post.example/label", { body: change.value })
    if (response.status !== 200) throw new Error(`the post answers ${response.status}`)
    return response.body
  })
  await flow.transaction(db => db.put("labels", change.key, label))
}

export function count(tick, db) {
  db.put("counts", String(tick.time), db.get("stock", "apples") ?? 0)
}
