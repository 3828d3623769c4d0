FROM orca-test/node:1
COPY . .
RUN node --check server.js
CMD ["node", "server.js"]
