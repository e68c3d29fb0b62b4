// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IPool} from "../interfaces/IPool.sol";
import {IPoolFactory} from "../interfaces/IPoolFactory.sol";
import {Config, LeaseId, Terms} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";
import {OddToken} from "./OddToken.sol";

/// @notice A deployment with the pools, three backers with money, and one open pool without any pledge.
abstract contract PoolFixture is Fixture {
    uint40 internal constant FUNDING = 7 days;
    uint40 internal constant CLOSES_AT = START + FUNDING;
    uint40 internal constant POSTING_ENDS_AT = START + 1 days; // For a pool that is filled at once.
    uint40 internal constant CONTINUING = 3 days;
    uint40 internal constant MAX_CONTINUING = 17 days;
    uint40 internal constant STALL = 3 days;
    uint32 internal constant JOB_DURATION = 20 days;
    uint32 internal constant MAX_DURATION = 30 days;
    uint96 internal constant START_FEE = 400;
    uint96 internal constant STORAGE_FEE = 777;
    // The start fee with 2.5 % on top.
    uint128 internal constant ACCEPTANCE_FEES = 410;
    uint128 internal constant TARGET = BUDGET + ACCEPTANCE_FEES + STORAGE_FEE;
    uint128 internal constant MIN_PLEDGE = 1000;
    // No share of a refund is a whole number with these pledges.
    uint128 internal constant FIRST_PLEDGE = 400_009;
    uint128 internal constant SECOND_PLEDGE = 200_003;
    uint128 internal constant THIRD_PLEDGE = TARGET - FIRST_PLEDGE - SECOND_PLEDGE;

    address internal constant ORGANIZER = address(0x7000);
    address internal constant FIRST = address(0x7001);
    address internal constant SECOND = address(0x7002);
    address internal constant THIRD = address(0x7003);

    IPoolFactory internal factory;
    IPool internal pool;

    function setUp() public virtual override {
        vm.warp(START);
        token = new OddToken(6);
        Config memory config = defaultConfig();
        config.bounds.maxDuration = MAX_DURATION;
        config.bounds.maxSteps = 100_000;
        deployAndJoin(config);
        privateKeys[OWNER] = 1;
        factory = IPoolFactory(deploy("periphery/PoolFactory.sol:PoolFactory", abi.encode(market)));
        addBacker(FIRST);
        addBacker(SECOND);
        addBacker(THIRD);
        pool = open(poolTerms());
    }

    function addBacker(address backer) internal {
        token.faucet(backer, WALLET);
    }

    function poolTerms() internal view returns (Terms memory terms) {
        terms = oneReplicaTerms();
        terms.deadline = JOB_DURATION;
        terms.startFee = START_FEE;
        terms.storageFee = STORAGE_FEE;
    }

    function open(Terms memory terms) internal returns (IPool) {
        uint128 minPledge = MIN_PLEDGE + market.budgetOf(terms) / 1_000_000 * 100;
        vm.prank(ORGANIZER);
        return factory.poolByNumber(factory.open(terms, clock() + FUNDING, minPledge, "job file", "proposal"));
    }

    function approve(address backer) internal {
        vm.prank(backer);
        token.approve(address(pool), type(uint256).max);
    }

    function pledge(address backer, uint128 amount) internal returns (uint128) {
        approve(backer);
        return pledgeApproved(backer, amount);
    }

    /// @dev This is a single call, as the expectation of a revert or an event needs.
    function pledgeApproved(address backer, uint128 amount) internal returns (uint128) {
        vm.prank(backer);
        return pool.pledge(amount);
    }

    function fill() internal {
        pledge(FIRST, FIRST_PLEDGE);
        pledge(SECOND, SECOND_PLEDGE);
        pledge(THIRD, WALLET);
    }

    function postPoolJob() internal {
        vm.prank(ORGANIZER);
        jobId = pool.postJob();
    }

    /// @dev Fills the pool, posts its job, and lets the verifier accept it.
    function startJob() internal {
        fill();
        postPoolJob();
        closeRound(emptyRecord());
    }

    /// @dev Starts the job, and pays 7 steps to a worker that goes on holding its slot.
    function startTraining() internal returns (LeaseId memory lease) {
        startJob();
        lease = claim(WORKER, 0);
        pay(lease, 7);
    }

    function postSuccessor(Terms memory terms, bytes memory signature) internal {
        vm.prank(ORGANIZER);
        jobId = pool.postSuccessor(terms, signature);
    }

    /// @dev Returns the first job's terms with the present verifier, and all steps that the pool can pay for.
    function successorTerms() internal returns (Terms memory terms) {
        (, terms, ) = pool.getPool();
        terms.jobFile = keccak256("successor");
        terms.verifier = verifier;
        (, terms.steps) = pool.quoteSuccessor();
    }

    function approvalDigest(bytes32 predecessor, Terms memory terms) internal view returns (bytes32) {
        bytes32 kind = keccak256("EIP712Domain(string name,string version,uint256 chainId,address verifyingContract)");
        bytes32 domain = keccak256(abi.encode(kind, keccak256("Sentinel Pool"), keccak256("1"), block.chainid, pool));
        kind = keccak256("Approval(bytes32 predecessor,address verifier,uint96 stake,uint96 deposit)");
        bytes memory data = abi.encode(kind, predecessor, terms.verifier, terms.stake, terms.deposit);
        return keccak256(abi.encodePacked(hex"1901", domain, keccak256(data)));
    }

    function closeAsOrganizer() internal {
        vm.prank(ORGANIZER);
        market.closeJob(jobId);
    }

    function checkStall() internal {
        vm.prank(STRANGER);
        pool.checkStall();
    }

    function refund(address backer) internal returns (uint256) {
        vm.prank(backer);
        return pool.refund();
    }

    function donate(uint256 amount) internal {
        token.faucet(address(pool), amount);
    }

    function getPool() internal view returns (IPool.State memory state) {
        (state, , ) = pool.getPool();
    }
}

abstract contract PoolChecks is PoolFixture {
    function expectRefusedRefund(address backer, bytes4 selector) internal {
        vm.expectPartialRevert(selector);
        refund(backer);
    }

    function expectRefusedPosting(bytes4 selector) internal {
        vm.expectPartialRevert(selector);
        postPoolJob();
    }

    /// @dev What the workers, the verifier and the coordinator have got.
    function sumEarnings() internal view returns (uint256) {
        return balanceOf(WORKER) + balanceOf(RIVAL) + balanceOf(verifier) + balanceOf(COORDINATOR);
    }

    /// @dev Refunds the three backers, who must share `left` in proportion, and leave nothing behind.
    function assertRefunds(uint256 left) internal {
        address[3] memory backers = [FIRST, SECOND, THIRD];
        uint256 total = 0;
        for (uint256 i = 0; i < 3; ++i) {
            uint256 pledged = pool.getPledge(backers[i]).amount;
            uint256 share = (left * pledged) / getPool().target;
            uint256 wallet = token.balanceOf(backers[i]);
            uint256 amount = refund(backers[i]);
            assertEq(token.balanceOf(backers[i]), wallet + amount, "the backer's wallet");
            assertTrue(share <= amount && amount <= share + i, "a share, and what earlier shares lost by rounding");
            total += amount;
        }
        assertEq(total, left, "all refunds");
        assertEq(token.balanceOf(address(pool)) + balanceOf(address(pool)), 0, "what remains in the pool");
        assertEq(token.balanceOf(ORGANIZER) + balanceOf(ORGANIZER), 0, "what the organizer has got");
    }
}
