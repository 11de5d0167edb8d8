import static java.nio.charset.StandardCharsets.UTF_8;

import module java.base;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.stub.StreamObserver;

/**
 * Uses a cluster through the client jetcd, and reports what it sees.
 * tests/end-to-end/client_faults/session.rs describes the arguments and the output.
 */
public class FaultClient {
  private static final int LEASE_TTL_SECONDS = 24;
  private static final int[] DEADLINES_SECONDS = {2, 20};

  public static void main(String[] args) throws Exception {
    String name = args[0];
    String[] urls = Arrays.stream(args[1].split(",")).map("http://"::concat).toArray(String[]::new);
    ClientBuilder builder = Client.builder().endpoints(urls);
    if (args.length > 2) {
      builder.user(bytes("root")).password(bytes(args[2]));
    }
    Client client = builder.build();

    holdLeaseAndLock(client, name);
    watch(client, "busy");
    watch(client, "quiet");
    for (int deadline : DEADLINES_SECONDS) {
      String prefix = "writes/" + name + "/" + deadline + "-";
      repeat("put", deadline, count -> client.getKVClient().put(bytes(prefix + count), bytes("")));
      repeat("get", deadline, _ -> client.getKVClient().get(bytes("busy")));
    }
    IO.println("ready");
  }

  private static void holdLeaseAndLock(Client client, String name) throws Exception {
    long lease = client.getLeaseClient().grant(LEASE_TTL_SECONDS).get().getID();
    PutOption withLease = PutOption.builder().withLeaseId(lease).build();
    client.getKVClient().put(bytes("held/" + name + "/lease"), bytes(""), withLease).get();
    client.getLockClient().lock(bytes("held/" + name + "/lock"), lease).get();

    client.getLeaseClient().keepAlive(lease, new StreamObserver<LeaseKeepAliveResponse>() {
      public void onNext(LeaseKeepAliveResponse response) {
        IO.println("succeeded renew");
      }

      public void onError(Throwable error) {
        IO.println("failed " + describe(error));
      }

      public void onCompleted() {
        IO.println("ended lease");
      }
    });
  }

  private static void watch(Client client, String key) throws Exception {
    CompletableFuture<Void> creation = new CompletableFuture<>();
    WatchOption options = WatchOption.builder().withCreateNotify(true).build();
    client.getWatchClient().watch(bytes(key), options, new Watch.Listener() {
      private String lastError = "no error";

      public void onNext(WatchResponse response) {
        if (response.isCreatedNotify()) {
          if (creation.complete(null)) {
            IO.println("watching " + key);
          }
        } else if (response.getEvents().isEmpty()) {
          IO.println("noticed a response without events for " + key);
        }
        for (WatchEvent event : response.getEvents()) {
          IO.println("event " + key + " " + event.getKeyValue().getVersion());
        }
      }

      public void onError(Throwable error) {
        lastError = describe(error);
        IO.println("noticed an error of the watch of " + key + ": " + lastError);
      }

      public void onCompleted() {
        IO.println("ended watch of " + key + ": " + lastError);
      }
    });
    creation.get();
  }

  private static void repeat(String call, int deadline, IntFunction<CompletableFuture<?>> send) {
    new Thread(() -> {
      try {
        for (int count = 0; ; count++) {
          IO.println(awaitResult(call, deadline, send.apply(count)));
          Thread.sleep(1000);
        }
      } catch (InterruptedException error) {
        throw new IllegalStateException(error);
      }
    }).start();
  }

  private static String awaitResult(String call, int deadline, CompletableFuture<?> response)
      throws InterruptedException {
    try {
      response.get(deadline, TimeUnit.SECONDS);
      return "succeeded " + call;
    } catch (TimeoutException _) {
      return "failed deadline exceeded";
    } catch (ExecutionException error) {
      return "failed " + describe(error.getCause());
    }
  }

  private static String describe(Throwable error) {
    return (error.getClass().getSimpleName() + ": " + error.getMessage()).replace('\n', ' ');
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }
}
