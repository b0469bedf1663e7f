// Queue and workflows on Restate. Arguments: the ports of the service and of its count of jobs.
import http from "node:http"
import http2 from "node:http2"
import * as restate from "@restatedev/restate-sdk"

let handled = 0
const shop = restate.service({
  name: "shop",
  // Like Skein with return=minimal, Restate keeps no record of what is finished.
  options: { journalRetention: 0 },
  handlers: {
    job: async () => { handled++ },
    steps: async context => { for (let n = 0; n < 10; n++) await context.run(`step ${n}`, () => ({ n })) },
  },
})
http.createServer((_, response) => response.end(`${handled}`)).listen(process.argv[3], "127.0.0.1")
http2.createServer(restate.createEndpointHandler({ services: [shop] })).listen(process.argv[2], "127.0.0.1")
