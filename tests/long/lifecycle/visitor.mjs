// A Socket.IO client that runs outside the cluster for the whole test, and reconnects as a browser tab does.
// For each HTTP request, it requests the server's version over its connection.
//   node visitor.mjs URL PORT
import { createServer } from "node:http";
import { io } from "socket.io-client";

const TIMEOUT_MS = 45_000;

const [url, port] = process.argv.slice(2);
// `withCredentials` keeps the session affinity cookie, which long polling needs.
const socket = io(url, { withCredentials: true });

const server = createServer(async (_request, response) => {
  try {
    response.end(await socket.timeout(TIMEOUT_MS).emitWithAck("version"));
  } catch (error) {
    response.writeHead(502).end(String(error));
  }
});
server.listen(Number(port), () => console.log("listening"));
