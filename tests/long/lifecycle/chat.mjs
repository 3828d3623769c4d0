// The Socket.IO server. It reports its version over HTTP and over Socket.IO.
import { createServer } from "node:http";
import { hostname } from "node:os";
import { Server } from "socket.io";

const version = ["@CODE@", process.env.SETTING, process.env.TOKEN, hostname()].join(" ");

const server = createServer((_request, response) => response.end(version));
// The proxy closes idle connections. If both sides did, a request could be sent on a closing connection.
server.keepAliveTimeout = 0;

new Server(server).on("connection", (socket) => socket.on("version", (respond) => respond(version)));
server.listen(3000);
