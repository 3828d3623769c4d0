// The Node.js applications of this set. The first argument selects one.
import crypto from "node:crypto";
import fs from "node:fs/promises";
import net from "node:net";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { logJson, openPool, serve } from "./miniweb.mjs";

const applications = {
  async scans() {
    const pool = await openPool("CREATE TABLE IF NOT EXISTS scans (id int, target text)");
    const columns = process.env.RELEASE === "2.1.0" ? "id, target, started_by" : "id, target";
    serve({
      async scans() {
        await pool.query(`SELECT ${columns} FROM scans`);
        return 200;
      },
    });
  },

  // Stands for a port with implicit TLS, which sends nothing until the client starts a handshake.
  mail() {
    net.createServer((socket) => socket.on("error", () => {}).resume()).listen(3000);
  },

  registry() {
    const key = process.env.COOKIE_KEY ?? crypto.randomBytes(32);
    const cookie = `session=${crypto.createHmac("sha256", key).update("ann").digest("hex")}`;
    serve({
      login(request, response) {
        response.setHeader("set-cookie", cookie);
        return 200;
      },
      api: (request) => (request.headers.cookie === cookie ? 200 : 401),
    });
  },

  boards() {
    serve({
      async attachments(request) {
        await fs.writeFile(`/srv/uploads/${crypto.randomUUID()}.png`, request.body);
        return 201;
      },
    });
  },

  storefront() {
    serve({ default: async () => (await fetch(`${process.env.API_URL}/about`)).status });
  },

  api() {
    serve({});
  },

  async quizzes() {
    const pool = await openPool("CREATE TABLE IF NOT EXISTS quizzes (title text)");
    serve({
      async quizzes() {
        const client = await pool.connect();
        await client.query("SELECT title FROM quizzes");
        return 200;
      },
    });
  },

  checkout() {
    serve({
      async cities(request) {
        const reply = await fetch(`${process.env.GEO_URL}/v1/cities`, { headers: { "x-key": process.env.GEO_ID } });
        const body = await reply.json();
        if (reply.ok) {
          return 200;
        }
        logJson(50, "request failed", { url: request.url, err: { status: reply.status, message: body.message } });
        return 500;
      },
    });
  },

  // Stands for an outside provider, which revokes the key after 10 requests.
  geo() {
    let requests = 0;
    serve({
      v1(request, response) {
        const valid = ++requests <= 10;
        response.writeHead(valid ? 200 : 401).end(JSON.stringify(valid ? [] : { message: "Invalid API key" }));
      },
    });
  },

  ledger() {
    setInterval(() => console.error("sync finished: 12 ok, 0 failed, errors=0, timeout=30s"), 2000);
    serve({
      default(request) {
        console.error(JSON.stringify({ level: "info", path: request.url, status: 200, error: null }));
        return 200;
      },
    });
  },

  inbox() {
    serve({ poll: () => sleep(20_000, 204) });
  },

  async notes() {
    const pool = await openPool("SELECT 1", (error) => console.error(`Error: cannot reach the database: ${error.message}`));
    serve({ notes: async () => ((await pool.query("SELECT 1")).rowCount ? 200 : 404) });
  },

  links() {
    serve({
      default(request, response) {
        response.setHeader("location", `https://example.com/articles${request.url}`);
        return 302;
      },
    });
  },

  blog() {
    setInterval(() => {
      fetch("http://127.0.0.1:4318/v1/traces").catch((error) => console.error("Failed to export spans:", error.cause));
    }, 3000);
    serve({});
  },

  search() {
    serve({
      suggest(request, response) {
        response.on("close", () => response.writableEnded || console.warn(`Error: request aborted: ${request.url}`));
        return sleep(250, 200);
      },
    });
  },
};

await applications[process.argv[2]]();
