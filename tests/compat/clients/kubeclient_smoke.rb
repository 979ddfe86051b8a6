# Uses Ruby's kubeclient, as Fluentd does, against the cluster in $KUBECONFIG.

require "kubeclient"

def expect(expected, actual)
  raise "expected #{expected.inspect}, got #{actual.inspect}" unless expected == actual
end

ENV["no_proxy"] = "127.0.0.1"
context = Kubeclient::Config.read(ENV.fetch("KUBECONFIG")).context
client = Kubeclient::Client.new(context.api_endpoint, "v1", ssl_options: context.ssl_options, auth_options: context.auth_options)
start = client.get_config_maps(namespace: "default").resourceVersion
client.create_config_map(Kubeclient::Resource.new(metadata: { name: "ruby", namespace: "default" }, data: { step: "1" }))
client.patch_config_map("ruby", { data: { step: "2" } }, "default")
client.delete_config_map("ruby", "default")
# Both of these use a path under watch/.
[{ field_selector: "metadata.name=ruby" }, { name: "ruby" }].each do |options|
  watch = client.watch_config_maps(namespace: "default", resource_version: start, **options)
  events = watch.to_enum.first(3).map { |event| "#{event.type} #{event.object.data.step}" }
  expect(["ADDED 1", "MODIFIED 2", "DELETED 2"], events)
end
