// The Node.js application of this set. The requested paths select the behaviour of a scenario.
import { openSync } from "node:fs";
import { createServer } from "node:http";
import { connect } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

const pool = process.env.DATABASE_URL ? await createPool() : undefined;

async function createPool() {
  const { default: pg } = await import("pg");
  return new pg.Pool({ connectionString: process.env.DATABASE_URL, connectionTimeoutMillis: 8000 });
}

/** @param {URL} url */
async function findOrder(url) {
  const client = await pool?.connect();
  const result = await client?.query("SELECT 1 WHERE $1::int < 100", [url.searchParams.get("id")]);
  if (!result?.rowCount) return "no such order";
  client?.release();
  return "order";
}

function openAlbum() {
  for (let photo = 0; photo < 8; photo++) openSync("/srv/server.mjs", "r");
  return "album";
}

/**
 * @param {import("node:http").IncomingMessage} request
 * @param {import("node:http").ServerResponse} response
 */
async function handle(request, response) {
  const url = new URL(request.url ?? "/", "http://localhost");
  if (url.pathname === "/poster") return response.end(JSON.parse("{}").team.logo);
  if (url.pathname === "/poll") await sleep(20_000);
  if (url.pathname === "/events") {
    response.writeHead(200, { "Content-Type": "text/event-stream" });
    const timer = setInterval(() => response.write("data: tick\n\n"), 1000);
    return response.on("close", () => {
      clearInterval(timer);
      console.error("Error: aborted (ECONNRESET): the client closed the stream");
    });
  }

  try {
    if (url.pathname === "/order") return response.end(await findOrder(url));
    return response.end(url.pathname === "/album" ? openAlbum() : "ok");
  } catch (error) {
    console.error(error);
    return response.writeHead(500).end("Internal Server Error");
  }
}

/** @param {string} host */
function waitForCache(host) {
  const socket = connect(6379, host, () => {
    console.log("connected to the cache");
    socket.destroy();
    server.listen(3000);
  });
  socket.on("error", (error) => {
    console.error("Redis Client Error", error);
    setTimeout(waitForCache, 1000, host);
  });
}

process.on("unhandledRejection", (reason) => console.error("Unhandled rejection:", reason));
const server = createServer(handle);
if (process.env.CACHE_HOST) waitForCache(process.env.CACHE_HOST);
else server.listen(3000);
