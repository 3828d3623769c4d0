// Socket.IO's own client with its default transports: HTTP long polling, whose requests must all reach one replica, and then
// a WebSocket. The cookie that sees to that is kept as a browser keeps it.
//   node socketio.js URL CLIENTS
const { io } = require('socket.io-client');

const [url, count] = [process.argv[2], Number(process.argv[3])];
const hosts = new Set();
let connected = 0;
let upgraded = 0;
const fail = (why) => {
  console.error(why);
  process.exit(1);
};
setTimeout(() => fail(`after 20 s ${connected} of ${count} are connected, ${upgraded} by WebSocket`), 20000).unref();
for (let number = 0; number < count; number++) {
  const socket = io(url, { forceNew: true, withCredentials: true, reconnection: false });
  socket.on('connect_error', (error) => fail(`not connected: ${error.message}`));
  const { engine } = socket.io;
  if (engine.transport.name !== 'polling') fail(`it begins by ${engine.transport.name}`);
  socket.on('connect', () => {
    const goOn = () => {
      upgraded++;
      socket.emit('echo', String(number), (answer) => {
        if (answer.text !== String(number)) fail(`the answer was ${JSON.stringify(answer)}`);
        hosts.add(answer.host);
        socket.disconnect();
        if (++connected === count) {
          console.log(`${count} clients, ${upgraded} by WebSocket in the end, ${hosts.size} replicas`);
          process.exit(0);
        }
      });
    };
    // Where the server is slow to answer, it may be over already.
    if (engine.transport.name === 'websocket') goOn();
    else engine.once('upgrade', goOn);
  });
}
