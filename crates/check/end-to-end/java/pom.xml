<!-- Pins the Java client jetcd for FaultClient.java. The test only copies these dependencies. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example.mainstay</groupId>
  <artifactId>fault-client</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <version>0.8.7</version>
    </dependency>
  </dependencies>
</project>
