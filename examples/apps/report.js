// A nightly report: it adds up the orders page by page, and queues a mail for mail.sh.
// It needs the tables orders and reports. POST /report@nightly runs it at once.
export const on = { nightly: "daily 03:00" }

export async function nightly(_, flow) {
  const day = new Date(flow.time / 1000).toISOString().slice(0, 10)
  const sold = {}
  for (let from = ""; from !== null; ) {
    const page = await flow.transaction(db => {
      const rows = db.scan("orders", from, undefined, 5000)
      const sums = {}
      for (const { value } of rows) sums[value.sku] = (sums[value.sku] ?? 0) + value.n
      return { sums, next: rows.length < 5000 ? null : rows.at(-1).key + "\0" }
    })
    for (const [sku, n] of Object.entries(page.sums)) sold[sku] = (sold[sku] ?? 0) + n
    from = page.next
  }
  await flow.transaction(db => {
    db.put("reports", day, sold)
    const text = `To: boss@shop.example\nSubject: Sold up to ${day}\n\n${JSON.stringify(sold)}\n`
    db.emit("mail@send", text, { contentType: "text/plain" })
  })
  return sold
}
