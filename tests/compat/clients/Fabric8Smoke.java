// Uses the fabric8 client, as Spark, Flink and Jenkins do, against the cluster in $KUBECONFIG.

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.Watcher;
import io.fabric8.kubernetes.client.WatcherException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

public class Fabric8Smoke {
    static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }

    public static void main(String[] arguments) throws Exception {
        try (var client = new KubernetesClientBuilder().build()) {
            var maps = client.configMaps().inNamespace("default");
            var events = new LinkedBlockingQueue<String>();
            // Both of these open a websocket.
            var informer = maps.withLabel("client", "java").inform();
            maps.withLabel("client", "java").watch(new Watcher<ConfigMap>() {
                public void eventReceived(Action action, ConfigMap map) {
                    events.add(action + " " + map.getData().get("step"));
                }

                public void onClose(WatcherException error) {
                    events.add(error.toString());
                }
            });
            var map = new ConfigMapBuilder().withNewMetadata().withName("java").addToLabels("client", "java").endMetadata();
            maps.resource(map.addToData("step", "1").build()).create();
            expect("ADDED 1", events.poll(60, TimeUnit.SECONDS));
            maps.resource(map.addToData("step", "2").build()).forceConflicts().serverSideApply();
            expect("MODIFIED 2", events.poll(60, TimeUnit.SECONDS));
            maps.withName("java").edit(old -> old.edit().addToData("step", "3").build());
            expect("MODIFIED 3", events.poll(60, TimeUnit.SECONDS));
            for (int attempt = 0; attempt < 600 && informer.getStore().list().isEmpty(); attempt++) {
                Thread.sleep(100);
            }
            expect(1, informer.getStore().list().size());
            maps.withName("java").delete();
            expect("DELETED 3", events.poll(60, TimeUnit.SECONDS));
        }
    }
}
