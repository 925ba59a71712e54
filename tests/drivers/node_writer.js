// A writer with the pool of node-postgres: node_writer.js URL STATEMENT

const { setTimeout } = require('timers/promises')
const { Pool } = require('pg')

const CONNECTIONS = 3
const report = (error) => console.error(`error ${error.code}: ${error.message}`)
const pool = new Pool({ connectionString: process.argv[2], max: CONNECTIONS })
pool.on('error', (error) => console.error(`idle connection: ${error.message}`))
let commits = 0

async function commit() {
  const client = await pool.connect()
  try {
    await client.query('BEGIN')
    await client.query({ name: 'write', text: process.argv[3] })
    await client.query('COMMIT')
  } catch (error) {
    client.release(error)
    throw error
  }
  client.release()
  commits++
}

async function write() {
  while (!process.stdin.readableEnded) {
    await commit().catch(report)
    await setTimeout(100)
  }
}

process.stdin.resume()
Promise.all(Array.from({ length: CONNECTIONS }, write))
  .then(() => pool.end())
  .then(() => console.log(commits))
