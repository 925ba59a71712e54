/* The SQL functions are those of 1.3.0. */
