/* pgraft 1.3.0: the SQL functions are those of 1.2.0. */

-- complain if script is sourced in psql, rather than via ALTER EXTENSION
\echo Use "ALTER EXTENSION pgraft UPDATE" to load this file. \quit
