// The Node.js applications of this set. The first argument selects one.
import fs from "node:fs";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import vm from "node:vm";
import pg from "pg";
import { logJson, openPool, serve } from "./miniweb.mjs";

const applications = {
  // Opens a connection for each request and never closes it. The role's limit keeps the number of processes small.
  async channels() {
    await openPool("CREATE ROLE app LOGIN PASSWORD 'app' CONNECTION LIMIT 15");
    serve({
      async channels() {
        const client = new pg.Client({ host: "db", user: "app", password: "app", database: "postgres" });
        await client.connect();
        await client.query("SELECT 1");
        return 200;
      },
    });
  },

  // Allows 40 requests for each peer address, which behind a proxy is the same for all visitors.
  status() {
    const counts = new Map();
    serve({
      default(request) {
        if (counts.size === 0 && request.headers["x-forwarded-for"]) {
          console.error(new Error("X-Forwarded-For is present, but 'trust proxy' is false"));
        }
        const address = request.socket.remoteAddress;
        counts.set(address, (counts.get(address) ?? 0) + 1);
        return counts.get(address) > 40 ? 429 : 200;
      },
    });
  },

  gallery() {
    serve({
      albums() {
        for (let photo = 0; photo < 40; photo++) {
          fs.openSync("/srv/apps.mjs");
        }
        return 200;
      },
    });
  },

  async chat() {
    const { Server } = await import("socket.io");
    new Server(serve({}));
  },

  wardrobe() {
    serve({ api: async () => (await fetch("http://backend:3000/about")).status });
  },

  api() {
    serve({});
  },

  // The timeout bounds the CPU time of the test. The pattern would otherwise run for years.
  forum() {
    serve({
      posts(request) {
        vm.runInNewContext("/^(\\w+\\s?)*$/.test(text)", { text: request.body.toString() }, { timeout: 50_000 });
        return 201;
      },
    });
  },

  prices() {
    serve({
      v1(request, response) {
        if (!request.url.includes("client=crawler")) {
          return 200;
        }
        logJson(40, "rate limit exceeded", { client: "crawler" });
        response.setHeader("retry-after", "60");
        return 429;
      },
    });
  },

  scores() {
    serve({
      events(request, response) {
        response.writeHead(200, { "content-type": "text/event-stream" }).write("data: 0\n\n");
        response.on("close", () => console.log("stream closed: connection reset by peer"));
      },
    });
  },

  reminders() {
    setInterval(() => console.warn("WARN no jobs found; retrying in 2 s (failed: 0, dead: 0)"), 2000);
    process.emitWarning("The punycode module is deprecated", "DeprecationWarning");
    serve({});
  },

  weather() {
    let requests = 0;
    serve({
      async forecast() {
        if (++requests % 5 === 0) {
          logJson(40, "provider request failed, retrying", { attempt: 1, err: { code: "ECONNRESET" } });
          await sleep(100);
        }
        return 200;
      },
    });
  },

  // Like a Git or WebDAV server, whose clients send credentials only after a challenge.
  files() {
    serve({
      default(request, response) {
        response.setHeader("www-authenticate", 'Basic realm="files"');
        return request.headers.authorization ? 200 : 401;
      },
    });
  },
};

await applications[process.argv[2]]();
