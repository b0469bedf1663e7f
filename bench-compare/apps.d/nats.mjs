// The queue on JetStream. Arguments: address, clients, seconds. Prints finished messages per second.
import { connect } from "@nats-io/transport-node"
import { jetstream, jetstreamManager } from "@nats-io/jetstream"

const [servers, clients, seconds] = process.argv.slice(2)
const [producer, worker] = [await connect({ servers }), await connect({ servers })]
const manager = await jetstreamManager(worker)
await manager.streams.add({ name: "jobs", subjects: ["jobs"], retention: "workqueue", storage: "file" })
await manager.consumers.add("jobs", { durable_name: "worker", ack_policy: "explicit" })
const consumer = await jetstream(worker).consumers.get("jobs", "worker")
await consumer.consume({ max_messages: 500, callback: message => message.ack() })

const stream = jetstream(producer, { timeout: 30000 })
async function run(millis) {
  const began = performance.now()
  let added = 0
  await Promise.all(Array.from({ length: Number(clients) }, async () => {
    for (; performance.now() < began + millis; added++) await stream.publish("jobs", '{"n":2}')
  }))
  while ((await manager.streams.info("jobs")).state.messages) await new Promise(go => setTimeout(go, 20))
  return added / (performance.now() - began) * 1000
}
await run(500)
console.log(await run(seconds * 1000))
process.exit(0)
