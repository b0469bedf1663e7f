// The trigger. Each batch writes one row, so the script can check that the trigger heard every change.
export const on = { count: "table watched batch 500" }

export function count(changes, db) {
  db.create("tallies", db.id("tallies"), { changes: changes.length })
}
