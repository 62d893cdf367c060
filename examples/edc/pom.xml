<!-- Lists the artifacts of an EDC control plane with in-memory stores and mock identities. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>tenure</groupId>
  <artifactId>tutorial</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.eclipse.edc</groupId>
      <artifactId>controlplane-base-bom</artifactId>
      <version>0.15.1</version>
      <!-- The control plane runs without these two, and Maven may not find them. -->
      <exclusions>
        <exclusion>
          <groupId>org.eclipse.jetty.websocket</groupId>
          <artifactId>jetty-websocket</artifactId>
        </exclusion>
        <exclusion>
          <groupId>org.eclipse.edc</groupId>
          <artifactId>edr-cache-api</artifactId>
        </exclusion>
      </exclusions>
    </dependency>
    <dependency>
      <groupId>org.eclipse.edc</groupId>
      <artifactId>iam-mock</artifactId>
      <version>0.15.1</version>
    </dependency>
  </dependencies>
</project>
