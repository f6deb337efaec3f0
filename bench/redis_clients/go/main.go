// The worker for go-redis. bench/redis_clients/scenario.py describes its input and output.
// docs/redis/clients.md quotes the settings in this file, and a test compares the two.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

const finalAttempts = 5

type settings struct {
	Client string
	Nodes  []struct {
		Host string
		Port int
	}
	Login   struct{ Username, Password, CA string }
	Callers int
	PauseMs int `json:"pause_ms"`
}

func connect(given settings) redis.Cmdable {
	var nodes []string
	for _, node := range given.Nodes {
		nodes = append(nodes, net.JoinHostPort(node.Host, strconv.Itoa(node.Port)))
	}
	username, password := given.Login.Username, given.Login.Password
	var tlsConfig *tls.Config
	if given.Login.CA != "" {
		ca, err := os.ReadFile(given.Login.CA)
		if err != nil {
			log.Fatal(err)
		}
		tlsConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		tlsConfig.RootCAs.AppendCertsFromPEM(ca)
	}
	if strings.HasSuffix(given.Client, "-cluster") {
		db := redis.NewClusterClient(&redis.ClusterOptions{
			Addrs:                      nodes,
			MaxRedirects:               10,
			ReadTimeout:                time.Second,
			ClusterStateReloadInterval: 5 * time.Second,
			Username:                   username,
			Password:                   password,
			TLSConfig:                  tlsConfig,
		})
		return db
	}
	db := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:       "mymaster",
		SentinelAddrs:    nodes,
		ReadTimeout:      time.Second,
		DialTimeout:      30 * time.Second,
		SentinelUsername: username,
		SentinelPassword: password,
		Username:         username,
		Password:         password,
		TLSConfig:        tlsConfig,
	})
	return db
}

func has(db redis.Cmdable, key string) (bool, error) {
	value, err := db.Get(context.Background(), key).Result()
	if errors.Is(err, redis.Nil) {
		return false, nil
	}
	return value == key, err
}

func report(event string, began time.Time, err error) {
	ms := time.Since(began).Milliseconds()
	if err != nil {
		fmt.Println("failed", ms, time.Now().UnixMilli(), strings.ReplaceAll(err.Error(), "\n", " "))
	} else {
		fmt.Println(event, ms)
	}
}

func call(db redis.Cmdable, prefix string, pause time.Duration, hasEnded *atomic.Bool) {
	var written []string
	for number := 0; !hasEnded.Load(); number++ {
		key, began := fmt.Sprintf("%s-%d", prefix, number), time.Now()
		err := db.Set(context.Background(), key, key, 0).Err()
		report("acknowledged", began, err)
		if err == nil {
			written, began = append(written, key), time.Now()
			if found, err := has(db, key); found {
				report("read", began, err)
			} else {
				report("stale", began, err)
			}
		}
		time.Sleep(pause)
	}
	for _, key := range written {
		found, err := has(db, key)
		for attempt := 1; err != nil && attempt < finalAttempts; attempt++ {
			found, err = has(db, key)
		}
		switch {
		case err != nil:
			log.Fatal(err)
		case found:
			fmt.Println("kept", key)
		default:
			fmt.Println("lost", key)
		}
	}
}

func main() {
	var given settings
	if err := json.Unmarshal([]byte(os.Args[1]), &given); err != nil {
		log.Fatal(err)
	}
	db, pause := connect(given), time.Duration(given.PauseMs)*time.Millisecond
	var hasEnded atomic.Bool
	var callers sync.WaitGroup
	for number := range given.Callers {
		callers.Go(func() { call(db, fmt.Sprintf("%s-%d", given.Client, number), pause, &hasEnded) })
	}
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		log.Fatal(err)
	}
	hasEnded.Store(true)
	callers.Wait()
}
