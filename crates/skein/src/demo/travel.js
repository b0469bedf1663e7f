// The sample app of `skein demo`: a workflow, a trigger and a schedule.

export const on = { notify: "table bookings", report: "every 5s" }

export async function book({ passenger, to }, flow) {
  const city = await flow.transaction("find the airport", (db) => {
    const airport = db.get("airports", to)
    if (!airport) throw refuse(404, `no airport has the code ${to}`)
    return airport.city
  })
  await flow.transaction("reserve a seat", (db) => db.put("bookings", passenger, { to, city }))
  if (to === "HND") await flow.sleep("1h") // Leaves a run in progress.
  return flow.step("issue the ticket", async () => `${passenger} flies to ${city}`)
}

export function notify(change, db) {
  db.log(`the booking of ${change.key} has changed`)
}

export function report(tick, db) {
  db.log(`visits to Oslo: ${db.get("visits", "OSL") ?? 0}`)
}
