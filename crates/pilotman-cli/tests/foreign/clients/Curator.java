import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.retry.RetryOneTime;

/**
 * A test client that takes a lock with Apache Curator. Arguments: ADDRESS PATH KIND, where KIND is mutex, read, write
 * or a number of permits.
 */
public final class Curator {
  private Curator() {}

  /** Answers requests until the input ends. */
  public static void main(String[] args) throws Exception {
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    try (var client = CuratorFrameworkFactory.newClient(args[0], new RetryOneTime(100))) {
      client.start();
      client.blockUntilConnected();
      for (var request = input.readLine(); request != null; request = input.readLine()) {
        var hold = acquire(client, args[1], args[2], request.equals("wait") ? 60 : 0);
        if (hold == null) {
          System.out.println("refused");
          continue;
        }
        System.out.println("held");
        input.readLine();
        hold.close();
        System.out.println("released");
      }
    }
  }

  private static AutoCloseable acquire(CuratorFramework client, String path, String kind, int seconds)
      throws Exception {
    return switch (kind) {
      case "mutex" -> acquire(new InterProcessMutex(client, path), seconds);
      case "read" -> acquire(new InterProcessReadWriteLock(client, path).readLock(), seconds);
      case "write" -> acquire(new InterProcessReadWriteLock(client, path).writeLock(), seconds);
      default -> new InterProcessSemaphoreV2(client, path, Integer.parseInt(kind)).acquire(seconds, TimeUnit.SECONDS);
    };
  }

  private static AutoCloseable acquire(InterProcessLock lock, int seconds) throws Exception {
    return lock.acquire(seconds, TimeUnit.SECONDS) ? lock::release : null;
  }
}
