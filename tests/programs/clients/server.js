// What the clients talk to: a page, a few sizes of answers, and Socket.IO with its default transports.
const http = require('http');
const os = require('os');
const { Server } = require('socket.io');

const version = process.env.VERSION || '1';
// The page has loaded, for its browser, once the picture has come: that is when the WebSocket is in use.
const page = `<!doctype html><title>clients</title><p id="said">nothing yet</p><img src="/settled">
<script src="/socket.io/socket.io.js"></script>
<script>
  const said = [];
  const socket = io();
  socket.on('connect', () => socket.emit('echo', 'from a browser', (answer) => {
    said.push(answer.text);
    const settle = () => {
      const by = socket.io.engine.transport.name;
      document.getElementById('said').textContent = said.join() + ' by ' + by;
      if (by === 'websocket') socket.emit('settled');
    };
    socket.io.engine.once('upgrade', settle);
    settle();
  }));
</script>`;

const pictures = [];
const server = http.createServer((request, response) => {
  const path = request.url.split('?')[0];
  if (path === '/') return response.setHeader('content-type', 'text/html').end(page);
  if (path === '/settled') return pictures.push(response);
  if (path === '/version') return response.end(version);
  if (path === '/fields') return response.end(JSON.stringify(request.headers));
  if (path === '/1k') return response.end('x'.repeat(1024));
  if (path === '/echo') return request.pipe(response);
  response.statusCode = 404;
  response.end();
});
const io = new Server(server);
io.on('connection', (socket) => {
  socket.on('settled', () => pictures.splice(0).forEach((picture) => picture.end()));
  socket.on('echo', (text, answer) => answer({ text, host: os.hostname(), version }));
});
server.listen(8080);
process.on('SIGTERM', () => {
  io.close();
  server.close(() => process.exit(0));
});
