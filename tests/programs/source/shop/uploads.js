// `PUT /uploads/NAME?CONTENT` stores a file, and `GET /uploads/NAME` returns it.
const fs = require('fs/promises');
const http = require('http');
const path = require('path');

async function handle({ method, url }) {
  const [name, content] = url.split('?');
  const file = path.join('/srv/uploads', path.basename(name));
  if (method === 'PUT') await fs.writeFile(file, content);
  return fs.readFile(file);
}

const server = http.createServer((request, response) => {
  handle(request).then((body) => response.end(body), (error) => response.writeHead(404).end(error.message));
});
server.keepAliveTimeout = 0;
server.listen(3000);
