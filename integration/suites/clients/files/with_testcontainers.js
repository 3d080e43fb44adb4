// Starts a web server with Testcontainers for Node.js and talks to it from both sides.

const { GenericContainer, Network, Wait } = require("testcontainers");

async function main() {
  const network = await new Network().start();
  const web = await new GenericContainer("busybox:latest")
    .withCommand(["sh", "-c", "httpd -p 80 -h /www; echo serving; exec sleep 1000"])
    .withCopyContentToContainer([{ content: "hello", target: "/www/index.html" }])
    .withExposedPorts(80)
    .withNetwork(network)
    .withNetworkAliases("web")
    .withWaitStrategy(Wait.forAll([Wait.forLogMessage("serving"), Wait.forListeningPorts()]))
    .start();
  const page = await fetch(`http://${web.getHost()}:${web.getMappedPort(80)}`);
  console.log("published port:", await page.text());
  for (const script of ["wget -qO- http://web", "echo failed >&2; exit 3"]) {
    const { stdout, stderr, exitCode } = await web.exec(["sh", "-c", script]);
    console.log(`${script}:`, { stdout, stderr, exitCode });
  }
  await web.stop();
  await network.stop();
}

main();
