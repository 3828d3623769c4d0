// A small web framework. Like Express, it prints an unhandled error and responds with 500.
import http from "node:http";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";

// Routes by the first segment of the path. A handler returns the status, or nothing if it sends the response itself.
// `/` and `/about` always succeed, unless `routes.default` replaces them.
export function serve(routes) {
  const server = http.createServer(async (request, response) => {
    const segment = request.url.split(/[/?]/)[1];
    const handler = routes[segment] ?? routes.default ?? (() => (["", "about"].includes(segment) ? 200 : 404));
    let status = 500;
    try {
      request.body = Buffer.concat(await request.toArray());
      status = await handler(request, response);
    } catch (error) {
      console.error(error);
    }
    if (status) {
      response.writeHead(status, { "content-type": "text/html" }).end(http.STATUS_CODES[status]);
    }
  });
  return server.listen(3000, () => console.log("Listening on port 3000"));
}

// Prints a line in the format of pino: 30 is info, 40 is warn and 50 is error.
export function logJson(level, msg, fields) {
  console.log(JSON.stringify({ level, time: Date.now(), pid: process.pid, ...fields, msg }));
}

// Waits for PostgreSQL, runs the statements, and returns a pool with default settings.
export async function openPool(statements, onRetry = () => {}) {
  const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
  pool.on("error", console.error);
  for (let attempt = 1; attempt <= 240; attempt++) {
    try {
      await pool.query(statements);
      return pool;
    } catch (error) {
      onRetry(error);
      await sleep(500);
    }
  }
  throw new Error("the database is not ready");
}
