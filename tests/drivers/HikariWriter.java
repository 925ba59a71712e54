import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** A writer with pgjdbc and HikariCP: HikariWriter URL STATEMENT */
class HikariWriter {
    static final int CONNECTIONS = 3;

    public static void main(String[] arguments) throws Exception {
        System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "warn");
        var commits = new AtomicInteger();
        try (var pool = new HikariDataSource()) {
            pool.setJdbcUrl(arguments[0]);
            pool.setMaximumPoolSize(CONNECTIONS);
            pool.setAutoCommit(false);
            pool.addDataSourceProperty("prepareThreshold", "1");
            Runnable write = () -> {
                try (var connection = pool.getConnection();
                        var statement = connection.prepareStatement(arguments[1])) {
                    statement.execute();
                    connection.commit();
                    commits.incrementAndGet();
                } catch (SQLException error) {
                    System.err.println("error " + error.getSQLState() + ": " + error.getMessage());
                } catch (RuntimeException error) {
                    // The executor would hide it.
                    error.printStackTrace();
                }
            };
            var threads = Executors.newScheduledThreadPool(CONNECTIONS);
            for (int i = 0; i < CONNECTIONS; i++) {
                threads.scheduleWithFixedDelay(write, 0, 100, TimeUnit.MILLISECONDS);
            }
            System.in.read();
            threads.shutdown();
            threads.awaitTermination(1, TimeUnit.HOURS);
        }
        System.out.println(commits);
    }
}
