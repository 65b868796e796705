// The Jedis writer. See writers.py for its argument and environment.

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.Set;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.JedisSentinelPool;
import redis.clients.jedis.exceptions.JedisException;

public class SentinelWriter {
    private static final String MASTER_NAME = "mymaster";

    public static void main(String[] arguments) throws IOException, InterruptedException {
        String name = arguments[0];
        Path record = Path.of(System.getenv("RECORD"));
        long pauseMs = Math.round(1000 * Double.parseDouble(System.getenv("PAUSE_SECONDS")));
        Set<String> sentinels = Set.of(System.getenv("SENTINELS").split(","));

        try (JedisSentinelPool pool = new JedisSentinelPool(MASTER_NAME, sentinels)) {
            for (long number = 0; ; number++) {
                try (Jedis jedis = pool.getResource()) {
                    jedis.set(name + ":" + number, Long.toString(number));
                    Files.writeString(record, number + "\n", StandardOpenOption.APPEND);
                } catch (JedisException error) {
                    System.err.println("write " + number + " was not acknowledged: " + error);
                }
                Thread.sleep(pauseMs);
            }
        }
    }
}
