openapi: 3.1.0
info:
  title: callboard agent
  version: "1"
  summary: Leased, fenced shards for a service in any language.
  description: >-
    An agent serves this interface on loopback or on a Unix socket. The guide's page "Shards for any program" has the
    rules that a client must follow. A client must ignore the fields of a reply that it does not know.
  license: {name: Apache-2.0, identifier: Apache-2.0}
servers:
  - url: http://127.0.0.1:50015
    description: The default without a command. A command finds the address in the variable CALLBOARD_AGENT.
paths:
  /v1/lease:
    post:
      operationId: pollLease
      summary: Get this process's shards, and renew their lease.
      description: >-
        Send one poll at a time, forever. The agent holds it until there is news, for at most two seconds. After any
        error, change nothing, pause briefly, and poll again.
      requestBody:
        required: true
        description: At most 1 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Poll"}
            example: {token: "", holding: []}
      responses:
        "200":
          description: What the service may do. It must drop every shard that the reply does not list.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Lease"}
        "400": {$ref: "#/components/responses/Error", description: The poll is malformed.}
        "403": {$ref: "#/components/responses/Error", description: The client is another user or a web page.}
        "404": {$ref: "#/components/responses/Error", description: The agent only routes.}
        "408": {$ref: "#/components/responses/Error", description: The body took more than ten seconds.}
        "409": {$ref: "#/components/responses/Error", description: Another process holds the agent's shards.}
        "413": {$ref: "#/components/responses/Error", description: The body is too large.}
        "503": {$ref: "#/components/responses/Error", description: "The agent is not ready, or is stopping."}
  /v1/owners:
    get:
      operationId: pollOwners
      summary: Get the owner of each shard.
      description: >-
        The answer may be out of date, and a new owner may still be waiting for its shard. A router therefore retries
        a request that an owner refuses.
      parameters:
        - name: after
          in: query
          description: The version of the last reply. The agent then waits for another, for at most 20 seconds.
          schema: {type: string}
      responses:
        "200":
          description: The newest table that the agent has. It is compressed if the request accepts gzip.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Owners"}
        "403": {$ref: "#/components/responses/Error", description: The client is another user or a web page.}
        "503": {$ref: "#/components/responses/Error", description: "The agent has no table, or too many routers wait."}
components:
  responses:
    Error:
      description: The request has changed nothing.
      content:
        application/json:
          schema:
            type: object
            required: [error]
            properties:
              error: {type: string, description: "The cause, for a person."}
  schemas:
    Poll:
      type: object
      required: [token, holding]
      additionalProperties: false
      properties:
        token:
          type: string
          maxLength: 100
          description: That of the last reply, or empty in a process's first poll. Never share it with another process.
        holding:
          type: array
          items: {type: integer, minimum: 0, maximum: 16383}
          description: All shards with which the process has not finished, including those with running requests.
        leaving:
          type: boolean
          default: false
          description: Hand off all shards. Repeat it until a reply says `left`.
        unhealthy:
          type: string
          default: ""
          description: Why the process cannot serve. Repeat it for as long as that lasts. The first 200 characters count.
        cpu_ms:
          type: [object, "null"]
          propertyNames: {$ref: "#/components/schemas/ShardKey"}
          additionalProperties: {type: number, minimum: 0}
          description: The CPU time that each shard has used since the process got it, for balancing by load.
    Lease:
      type: object
      required: [token, shards, release, valid_ms, left]
      properties:
        token: {type: string, description: For the next poll.}
        shards:
          $ref: "#/components/schemas/Fences"
          description: The shards to serve. A new fence means that the process's state for that shard is stale.
        release:
          $ref: "#/components/schemas/Fences"
          description: Shards that are moving away. The process may finish its work on those that it still holds.
        valid_ms:
          type: integer
          minimum: 0
          description: >-
            For how long the process may use the shards in `shards` and `release`, counted from when it sent the poll.
            It can be 0. It does not extend the deadline of any other shard, even one that the process still holds.
        left: {type: boolean, description: Whether a process that is leaving may exit.}
    Fences:
      type: object
      propertyNames: {$ref: "#/components/schemas/ShardKey"}
      additionalProperties:
        type: string
        pattern: "^[1-9][0-9]*$"
        description: A fence, which is a decimal number below 2^63. It is higher for each later owner of the shard.
    ShardKey: {type: string, pattern: "^(0|[1-9][0-9]*)$"}
    Owners:
      type: object
      required: [version, owners]
      properties:
        version: {type: string, description: Compare it only for equality. It needs no escaping in a URL.}
        owners:
          type: array
          description: One entry for each shard, in order. It is null if the shard has no owner.
          items:
            type: [object, "null"]
            required: [name, address]
            properties:
              name: {type: string}
              address: {type: string, description: The HOST:PORT that the owner's agent advertises.}
