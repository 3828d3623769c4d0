// `POST /orders/ID` responds after the commit, `GET /orders` lists the IDs, and Socket.IO echoes messages.
const http = require('http');
const os = require('os');
const { Pool } = require('pg');
const { Server } = require('socket.io');

const version = 1;
const pool = new Pool();
pool.on('error', (error) => console.error(`database: ${error.message}`));

async function handle({ method, url }) {
  if (url === '/orders') {
    const { rows } = await pool.query('SELECT id FROM orders');
    return rows.map((row) => row.id).join('\n');
  }
  if (method === 'POST') await pool.query('INSERT INTO orders VALUES ($1)', [url.split('/').pop()]);
  return `${version} ${os.hostname()}`;
}

const server = http.createServer((request, response) => {
  handle(request).then((body) => response.end(body), (error) => response.writeHead(500).end(error.stack));
});
// The proxy closes idle connections. If both sides did, a request could meet a closing connection.
server.keepAliveTimeout = 0;
const io = new Server(server);
io.on('connection', (socket) => socket.on('echo', (text, reply) => reply({ text, host: os.hostname() })));

// The lock serializes replicas that start together.
const schema = 'SELECT pg_advisory_xact_lock(1); CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY)';
pool.query(schema).then(() => server.listen(3000));
process.on('SIGTERM', () => io.close(() => process.exit(0)));
